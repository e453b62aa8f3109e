"""What `decentral profile` has measured. All that it prints follows from these numbers."""

from dataclasses import dataclass
from typing import Literal

from decentral.tools.plan.advice import Codec

Kind = Literal["plain", "transformers", "accelerate", "lightning", "fabric"]


@dataclass(frozen=True)
class Loop:
    """The script's training loop.

    steps       of the optimizer in the whole training; None if they are not known
    optimizers  how many share the model's parameters
    has_scaler  whether a GradScaler takes the steps
    """

    kind: Kind
    steps: int | None = None
    optimizers: int = 1
    has_scaler: bool = False


@dataclass(frozen=True)
class Link:
    """The network between the workers, as a global average finds it.

    bandwidth_gbps: of one process, while all processes of its machine send.
    """

    latency_ms: float
    bandwidth_gbps: float


@dataclass(frozen=True)
class Measurements:
    """A script on its machines. Each is a worker; on a single machine, each process is one.

    processes    of each machine
    device       the type of the device that has the model
    size         bytes that a global average adds up
    ddp_s        seconds of a step of the unchanged script
    averages     of gradients, that DDP takes in such a step
    local_s      for each worker, seconds of a step without DDP between the workers
    collectives  that the script itself runs between the workers in such a step
    codecs       the cost of quantizing its gradients; empty if `compress_gradients` would refuse
    diloco_refusal  why `wrap` or a trainer's callback would refuse the script; None if they do not
    """

    loop: Loop
    machines: int
    processes: int
    device: str
    size: int
    ddp_s: float
    averages: float
    local_s: tuple[float, ...]
    collectives: float
    link: Link
    codecs: tuple[Codec, ...] = ()
    diloco_refusal: str | None = None

    @property
    def workers(self) -> int:
        return len(self.local_s)

    @property
    def waiting_s(self) -> float:
        """Of a step with DDP: the seconds in which not even the slowest worker computes."""
        return max(0.0, self.ddp_s - max(self.local_s))
