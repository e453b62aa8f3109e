"""Parallel SGD: the gradient averaged over all workers at every step, as DDP does."""

from torch import Tensor

from decentral.core.replica import Replica
from decentral.core.rule import StepRule
from decentral.network.averaging.encoded import (
    NOT_FINITE,
    finite_means,
    is_unsound,
    marked_,
    means_with_feedback,
)
from decentral.network.averaging.error_feedback import check_gradient
from decentral.network.codecs.chunks import model_encoding
from decentral.network.codecs.encoding import Encoding
from decentral.network.codecs.quantization import MessageBits, has_feedback


class Parallel(StepRule):
    """Every worker applies the mean of all gradients, so all replicas stay equal.

        x^{k+1} = x^k - gamma * (1/n) sum_j g_j(x^k)

    If the optimizer is linear in the gradient, as SGD is, this equals averaging the models at every
    step. With Adam it does not. Float buffers (BatchNorm's statistics) are averaged too.
    """

    equation = "x <- x - gamma (1/n) sum_j g_j(x)"
    source = "DistributedDataParallel: Li et al. 2020, arXiv 2006.15704"
    sends = "all-reduce of D"
    requires = None
    one_model = True
    averages_gradients = True
    takes_weights = True
    early_message = "gradient"

    def step(self, replica: Replica) -> None:
        replica.descend(replica.mean_gradient(with_buffers=True))
        replica.average()


class QuantizedParallel(Parallel):
    """Parallel SGD with gradients quantized to `bits` bits, as `compress_gradients` does for DDP.

        x^{k+1} = x^k - gamma * (1/n) sum_j Q(g_j(x^k))

    With more than two workers, the mean is quantized again before it is sent back. Q is nearly
    unbiased. With 2 bits, both stages use error feedback (error_feedback.py).
    """

    equation = "x <- x - gamma (1/n) sum_j Q(g_j(x))"
    source = "Vargaftik et al. 2022, arXiv 2108.08842"
    sends = "all-reduce of Q(D)"
    early_message = "gradient"

    def __init__(self, bits: MessageBits):
        self.bits: MessageBits = bits

    def average_gradient_(self, replica: Replica, gradient: Tensor) -> None:
        """Replace `gradient` by the mean of all workers' quantized gradients, in place."""
        comm = replica.comm
        if comm.n == 1 or not gradient.numel():
            return
        replica.weigh_(gradient)

        def encode(encoding: Encoding) -> Tensor:
            return marked_(encoding.encode(gradient), is_unsound(gradient), NOT_FINITE)

        encoding, means = model_encoding(self.bits, replica.shapes, True, gradient, comm.n), None
        if has_feedback(self.bits):
            means = means_with_feedback(encoding, encode, comm, replica.step, replica.errors)
        if means is None:
            means = finite_means(encoding, encode(encoding), comm, replica.step)
        if comm.failure is None:
            encoding.write(means, gradient)
            if has_feedback(self.bits):
                check_gradient(replica.errors, gradient)
