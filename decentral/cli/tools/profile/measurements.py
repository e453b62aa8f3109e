"""The measurements of `decentral profile`, from which its whole output is derived."""

from dataclasses import dataclass
from typing import Literal

from decentral.cli.tools.plan.advice import Codec

Kind = Literal["plain", "transformers", "accelerate", "lightning", "fabric"]


@dataclass(frozen=True)
class Loop:
    """The script's training loop.

    Attributes:
        kind: The framework that runs the loop.
        steps: The number of optimizer steps in the whole training; None if unknown.
        optimizers: The number of optimizers that update the model's parameters.
        has_scaler: Whether a GradScaler steps the optimizers.
    """

    kind: Kind
    steps: int | None = None
    optimizers: int = 1
    has_scaler: bool = False


@dataclass(frozen=True)
class Link:
    """The network between the workers, as measured with a global average.

    `bandwidth_gbps` is the bandwidth of one process while all processes of its machine send.
    """

    latency_ms: float
    bandwidth_gbps: float


@dataclass(frozen=True)
class Measurements:
    """The measurements of a script.

    Each machine is a worker. On a single machine, each process is a worker.

    Attributes:
        loop: The training loop.
        machines: The number of machines.
        processes: The number of processes per machine.
        device: The type of the model's device.
        size: The size of a global average, in bytes.
        ddp_s: The duration of a step of the unchanged script.
        averages: The number of DDP's gradient averages per step.
        local_s: For each worker, the duration of a step without DDP between the workers.
        collectives: The number of the script's own collectives between workers per step.
        link: The network between the workers.
        codecs: The costs of quantizing the gradients; empty if `compress_gradients` does not
            support the script.
        diloco_refusal: The reason why `wrap` or a trainer's callback would reject the script, or
            None.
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
        """The time by which a step with DDP exceeds the slowest worker's computation."""
        return max(0.0, self.ddp_s - max(self.local_s))
