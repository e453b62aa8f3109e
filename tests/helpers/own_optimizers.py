"""Optimizers as users write them. Only `OldStyle` can step flat parameters."""

import torch


class OldStyle(torch.optim.Optimizer):
    """Overwrites its gradients, assigns `p.data`, and counts with a Python integer."""

    def __init__(self, params, lr, weight_decay=0.01):
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                state = self.state[p]
                state["step"] = state.get("step", 0) + 1
                state["sum"] = state.get("sum", 0) + p.grad.add_(p, alpha=group["weight_decay"])
                p.data = p.data - group["lr"] * self.direction(p, state)

    def direction(self, p, state):
        return state["sum"] / state["step"]


class TrustRatio(OldStyle):
    def direction(self, p, state):
        return p.grad * (p.norm() / p.grad.norm() if p.ndim > 1 else 1)


class MatrixDecay(OldStyle):
    def direction(self, p, state):
        return p.grad + 1e-4 * p * (p.ndim > 1)


class Lookahead(OldStyle):
    def direction(self, p, state):
        return p.grad + 20 * (p - state.setdefault("slow", p.detach().clone()))


class Secretive(OldStyle):
    steps = 0

    def direction(self, p, state):
        self.steps += 1
        return p.grad / self.steps
