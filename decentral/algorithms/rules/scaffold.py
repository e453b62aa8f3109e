"""SCAFFOLD: Local SGD with control variates, which remove the drift that different data cause."""

import torch
from torch import Tensor

from decentral.core.comm import Averaging, accumulation_dtype
from decentral.core.replica import Replica
from decentral.core.rule import RuleState, StepRule


class Scaffold(StepRule):
    """Each worker adds a correction c to its gradient.

    c is the mean gradient of all workers in the last round, minus the worker's own:

        x <- x - gamma (g + c)                                     at every step
        u = x + Gamma c;   x <- mean u;   c <- (u - x) / Gamma     at a global average

    Gamma is the sum of the round's learning rates, so u is the model that the uncorrected gradients
    would have given. The mean of c is 0, so this is c <- c + (x - xbar) / (H gamma), x <- xbar. But
    the form above restores the zero mean after rounding errors, and after a worker has left.

    In the paper's notation c is c - c_i, with option II. If all workers train in every round, the
    control variates need no message of their own. With `participation`, each worker keeps its c_i,
    and a round sends 2 D floats, as in the paper:

        c_i <- (x_old - x) / Gamma - c                             on the drawn workers
        x <- mean of the drawn x;   c <- (mean of all c_i) - c_i   on all workers

    x_old is the model at the start of the round. The paper's server adds up the changes of the c_i.
    Their mean is the same number, but stays right after a worker was left out of an average.

    In both cases the server's step follows: x <- x_old + server_lr (x - x_old).

    Source: Karimireddy et al. 2020 (arXiv 1910.06378).
    """

    equation = (
        "x <- x - gamma (g + c);  at a global average xbar: c <- c + (x - xbar) / (H gamma);"
        "  x <- x_old + server_lr (xbar - x_old)"
    )
    source = "Karimireddy et al. 2020, arXiv 1910.06378"
    sends = "D"
    requires = None
    keeps = RuleState(
        remembers=("correction",),
        common=("last_average",),
        of_place=("correction", "control"),
        holds="D + 1",
    )
    plain_sgd = takes_weights = may_idle = exact_when_idle = True

    def __init__(self, server_lr: float = 1.0):
        self.server_lr = server_lr
        if server_lr != 1:
            self.keeps = self.keeps._replace(remembers=("correction", "last_average"))

    def start(self, replica: Replica) -> None:
        """Initialize the round's sum of learning rates, and store the initial model if needed."""
        x = replica.x
        replica.state["lr_sum"] = x.new_zeros(*x.shape[:-1], 1, dtype=accumulation_dtype(x.dtype))
        if self.server_lr != 1 or replica.activity() is not None:
            replica.state["last_average"] = x.clone()

    def step(self, replica: Replica) -> None:
        """Step with a drift-corrected gradient. At a global average, update the correction."""
        lr_sum = replica.state["lr_sum"]
        replica.local_step(replica.remembered("correction"))
        trains = replica.passes.weights  # 0 while a worker rests after its local epochs
        lr_sum += (
            replica.lr if trains is None else replica.lr * (trains > 0).unsqueeze(-1).to(lr_sum)
        )
        if replica.averaging is not Averaging.EVERYONE:
            replica.average()
            return
        activity = replica.activity()
        if activity is None:
            average_and_correct(replica, lr_sum)
        else:
            _average_drawn_and_correct(replica, lr_sum, (activity > 0).unsqueeze(-1))
        lr_sum.zero_()
        if (last_average := replica.state.get("last_average")) is not None:
            replica.x.copy_(last_average.lerp_(replica.x, self.server_lr))


def _average_drawn_and_correct(replica: Replica, lr_sum: Tensor, is_drawn: Tensor) -> None:
    """Average the models and update the corrections after a round with partial participation.

    `lr_sum` is the sum of the round's learning rates. `is_drawn`, bool [..., 1], marks the workers
    that have trained in the round.
    """
    x, correction = replica.x, replica.remembered("correction")
    control, last_average = replica.remembered("control"), replica.state["last_average"]
    mean_gradient = (last_average - x) / lr_sum - correction
    control.copy_(torch.where(is_drawn & (lr_sum > 0), mean_gradient, control))
    # One message for both means. The last number gives the drawn workers' share of the weights.
    message = torch.cat([(x - last_average) * is_drawn, control, is_drawn.to(x.dtype)], dim=-1)
    with replica.averaging_buffers():
        replica.mean_(message, include_idle=True)
    change, mean_control, share = message.split([x.shape[-1], x.shape[-1], 1], dim=-1)
    mean = last_average + torch.where(share > 0, change / share, 0)
    replica.record(x, mean)
    x.copy_(mean)
    torch.sub(mean_control, control, out=correction)


def average_and_correct(replica: Replica, reach: Tensor) -> None:
    """Average the models of all workers, and update SCAFFOLD's correction c.

        u = x + reach c;  x <- mean u;  c <- (u - x) / reach

    `reach` is the sum of the round's learning rates. Where it is 0, c is unchanged.
    """
    x, correction = replica.x, replica.remembered("correction")
    uncorrected = torch.addcmul(x, reach, correction).to(x.dtype)
    mean = uncorrected.clone()
    with replica.averaging_buffers():
        replica.mean_(mean)
    replica.record(x, mean)
    x.copy_(mean)
    correction.copy_(torch.where(reach > 0, uncorrected.sub_(mean) / reach, correction))
