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


class Noisy(TrustRatio):
    def direction(self, p, state):
        return p.grad + torch.randn_like(p)


class Distributed(TrustRatio):
    def direction(self, p, state):
        if torch.distributed.is_initialized():
            torch.distributed.all_reduce(p.grad)
        return super().direction(p, state)


class Shampoo(torch.optim.Optimizer):
    """Adam's step with Shampoo's preconditioners, which has all kinds of state.

    That includes lists, None, integer tensors, ints, and a counter in each group.
    """

    def __init__(self, params, lr, betas=(0.9, 0.95), weight_decay=0.01):
        super().__init__(params, {"lr": lr, "betas": betas, "weight_decay": weight_decay, "k": 0})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            group["k"] += 1
            for p in group["params"]:
                state = self.state[p]
                if not state:
                    state["m"], state["v"] = torch.zeros_like(p), torch.zeros_like(p)
                    state["GG"] = [torch.eye(n).to(p) if n < 50 else [] for n in p.shape]
                    state |= {"roots": None, "step": 0, "order": torch.arange(p.dim())}
                p.mul_(1 - group["lr"] * group["weight_decay"])
                p.sub_(self.direction(p.grad, state, *group["betas"]), alpha=self.rate(group))

    def rate(self, group):
        return group["lr"] * (1 + 1 / group["k"])

    def direction(self, g, state, beta1, beta2):
        state["step"] += 1
        axes = [axis for axis in state["order"].tolist() if len(state["GG"][axis])]
        for axis in axes:
            rows = g.movedim(axis, 0).reshape(g.shape[axis], -1)
            state["GG"][axis] += rows @ rows.T
        if state["step"] % 2 == 0:
            wide = torch.promote_types(g.dtype, torch.float32)  # eigh does not support bfloat16
            pairs = [torch.linalg.eigh(state["GG"][axis].to(wide)) for axis in axes]
            state["roots"] = [((q * values**-0.25) @ q.T).to(g).contiguous() for values, q in pairs]
        u = state["m"].lerp_(g, 1 - beta1) / (state["v"].lerp_(g**2, 1 - beta2).sqrt() + 1e-2)
        for axis, root in zip(axes, state["roots"] or [], strict=False):
            u = (u.movedim(axis, -1) @ root).movedim(-1, axis)
        return u


class SlightlyNoisy(OldStyle):
    def direction(self, p, state):
        return p.grad + 1e-4 * torch.randn_like(p)


class Rescaling(OldStyle):
    def __init__(self, params, lr, scale=2.0):
        super().__init__(params, lr * scale)
