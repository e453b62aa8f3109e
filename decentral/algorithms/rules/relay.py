"""RelaySGD: workers pass on models along a tree, so that each reaches every worker once."""

import torch

from decentral.core.comm import Averaging
from decentral.core.replica import Replica
from decentral.core.rule import RuleState, StepRule


class Relay(StepRule):
    """Worker i sends neighbour j the sum of all models on its own side of their link.

        x_i^{k+1/2} = x_i^k - gamma g_i
        m_{i->j}    = x_i^{k+1/2} + sum over neighbours l other than j of m_{l->i} of step k-1
        x_i^{k+1}   = (1/n) ((n - c_i) x_i^{k+1/2} + sum_l m_{l->i}),    c_i the models in the sum

    So the model of a worker at distance d has the weight 1/n, and is d-1 steps old. Until it
    arrives, the local model takes its place. Each message includes the number of models in its sum.
    A global average restarts the relay. Float buffers are averaged with the neighbours.

    Source: Vogels et al. 2021 (arXiv 2110.04175), algorithm 1. Delays grow with the diameter.
    """

    equation = "x <- ((n - c) x_half + sum_l m_l) / n;  m_{i->j} = x_half + sum_{l != j} m_l"
    source = "Vogels et al. 2021, arXiv 2110.04175"
    sends = "D + 1 to each neighbour"
    requires = "tree"
    keeps = RuleState(starts_anew=True, holds="D + 1 for each neighbour")
    every_step = True
    sends_models = False
    survives = frozenset()  # each message depends on all earlier messages

    def step(self, replica: Replica) -> None:
        """Take a local step, relay sums of models along the tree, and average what has arrived."""
        x, state, comm = replica.x, replica.state, replica.comm
        replica.local_step()
        if replica.averaging is not Averaging.NEIGHBOURS:
            replica.average()
            state.pop("heard", None)
            return
        replica.record(x)
        dtype = torch.float32 if x.dtype == torch.bfloat16 else x.dtype  # of sums, and of counts
        local = torch.cat([x.to(dtype), torch.ones_like(x[..., :1], dtype=dtype)], dim=-1)
        if "heard" not in state:
            state["heard"] = torch.zeros_like(comm.spread(local))
        local += comm.collect(state["heard"])
        with replica.averaging_buffers():
            received = comm.swap(comm.spread(local) - state["heard"], replica.step)
        total, count = comm.collect(received).tensor_split([x.shape[-1]], dim=-1)
        n = comm.n
        torch.div(total.addcmul_(n - count, x), n, out=x)
        state["heard"] = received
