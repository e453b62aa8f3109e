"""The options of `decentral plan`, with their limits. commands/plan.py describes each of them."""

from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationError

from decentral.config.schema import CODEC_SHARE
from decentral.config.wording import broken_rules
from decentral.errors import UserError

METHODS = (
    "parallel_sgd",
    "local_sgd",
    "gossip_sgd",
    "gossip_pga",
    "gossip_aga",
    "ad_psgd",
    "diloco",
    "choco_sgd",
)


def _parse_epochs(value: Any) -> Any:
    """Convert `["gossip_pga=109"]` to `{"gossip_pga": 109.0}`."""
    if isinstance(value, dict):
        return value
    pairs = [word.partition("=") for word in value]
    try:
        return {method: float(number) for method, _, number in pairs}
    except ValueError:
        raise ValueError("must be METHOD=NUMBER, such as gossip_pga=109") from None


class _Options(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class ClusterOptions(_Options):
    """The workers and the links between them."""

    cluster: Path | None = None
    workers: int | None = None
    latency_ms: float | None = Field(default=None, ge=0)
    bandwidth_gbps: float | None = Field(default=None, ge=1e-9)
    all_reduce_gbps: float | None = Field(default=None, ge=1e-9)
    all_reduce_ms: float | None = Field(default=None, ge=1e-9)
    exchange_ms: float | None = Field(default=None, ge=1e-9)
    compute_ms: float | None = Field(default=None, ge=0)
    send_early: bool = True


class HostOptions(_Options):
    """Machines that train a language model, with slow links between them."""

    hosts: int | None = Field(default=None, ge=2)
    gpus_per_host: int = Field(default=8, ge=1)
    wan_gbps: float | None = Field(default=None, ge=1e-9)
    tokens: float | None = Field(default=None, ge=1)
    tokens_per_step: float = Field(default=1_048_576, ge=1)
    gpu_tflops: float = Field(default=989, gt=0)
    utilization: float = Field(default=0.4, gt=0, le=1)
    price_per_gb: float = Field(default=0.09, ge=0)


class Work(_Options):
    """The length of the training, if known, the kind of data, and the time of the codec."""

    steps: int | None = Field(default=None, ge=1)
    data: Literal["iid", "non_iid"] = "iid"
    epochs: Annotated[dict[str, Annotated[float, Field(gt=0)]], BeforeValidator(_parse_epochs)] = {}
    samples: int | None = Field(default=None, ge=1)
    batch: int | None = Field(default=None, ge=1)
    codec_ms: float | None = Field(default=None, ge=0)

    def codec_s(self, compute_s: float) -> float:
        """Return the codec's time for each average, if a step computes for `compute_s`."""
        return CODEC_SHARE * compute_s if self.codec_ms is None else self.codec_ms * 1e-3


class PlanOptions(Work, HostOptions, ClusterOptions):
    """All options of a plan."""

    parameters: float | None = Field(default=None, ge=1, allow_inf_nan=False)
    dtype: Literal["float32", "float64", "bfloat16"] = "float32"
    ddp_overlap: bool = False
    method: list[str] = []
    topology: list[str] = []
    period: list[int] = []
    task: str | None = None
    changes: dict[str, Any] = {}  # KEY=VALUE overrides for the task's config
    target: str | None = None
    lr: list[float] = [0.1, 0.3, 1.0]
    seeds: int = Field(default=3, ge=1)
    max_steps: int = Field(default=400, ge=1)
    every: int = Field(default=5, ge=1)
    jobs: int | None = Field(default=None, ge=1)
    write: Path | None = None


def checked_options(**values: Any) -> PlanOptions:
    """Validate `values` as `PlanOptions`, and raise a UserError that names an invalid option."""
    try:
        return PlanOptions(**values)
    except ValidationError as error:
        key, rule = next(iter(broken_rules(error).items()))
        raise UserError(rule, option_of(key.partition(".")[0])) from None


def option_of(key: str) -> str:
    """Return the command-line option for a field name: `--compute-ms` for `compute_ms`."""
    return f"--{key.replace('_', '-')}"
