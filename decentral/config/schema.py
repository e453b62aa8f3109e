"""The keys of a config, with their types, limits and defaults.

The docstring under a key is its description in the manual (docs/config.md). The options of a task,
a topology or a method are not listed here: they are the parameters of its function (options.py).
"""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    ValidationError,
    WrapValidator,
    model_serializer,
    model_validator,
)

from decentral.compat.runs import drop_removed_keys
from decentral.config.faults import Fault
from decentral.config.keys import check_keys, written_out
from decentral.config.options import validation_error
from decentral.config.types import (
    NEVER,
    CheckpointInterval,
    Choice,
    Component,
    Interval,
    Keys,
    Kind,
    Name,
    Named,
    Section,
    default,
    duration_s,
)
from decentral.errors import UserError
from decentral.utils.imports import can_reconfigure_nccl
from decentral.utils.masking import masked
from decentral.utils.numbers import (
    AtLeastOne,
    Count,
    Fraction,
    NonNegative,
    Positive,
    PositiveInt,
    Probability,
    Share,
)

if TYPE_CHECKING:
    import networkx as nx

MAX_WORKERS = 100_000
MAX_BATCHES = 1_000_000  # per step
MAX_READERS = 256  # per worker
# The default of `network.codec_ms`, in steps: 48 of 400 ms for benchmarks/networks' transformer.
CODEC_SHARE = 0.12
Seed = Annotated[int, Field(ge=0, lt=2**63)]
CHOSEN_BY_KIND = "task.partition", "network.jitter"  # the keys of the sections that are a `Kind`


def _builtin_name(name: str) -> str:
    """Return the short name of a built-in optimizer, in lower case. `muon` is not torch's."""
    if ":" not in name:
        return name.lower()
    match = re.fullmatch(r"torch\.optim(?:\.\w+)?:(?!Muon)(\w+)", name)
    return name if match is None else match[1].lower()


def _numbered(groups: Any) -> Any:
    """Convert a list of groups, as torch takes them, to a mapping."""
    return {str(i): group for i, group in enumerate(groups)} if isinstance(groups, list) else groups


OptimizerName = Annotated[Name, AfterValidator(_builtin_name)]


class OptimizerPart(Component):
    """The optimizer of a part of the parameters."""

    name: OptimizerName
    """As `optimizer.name`."""


Patterns = Annotated[
    list[str], BeforeValidator(lambda v: [v] if isinstance(v, str) else v), Field(min_length=1)
]


class MatricesOptimizer(OptimizerPart):
    """The optimizer of the matrices in hidden layers."""

    params: Patterns | None = None
    """Names of the matrices, or of modules that hold them, which may contain `*`. By default, all
    matrices except embeddings and the last layer."""


class ParamGroup(Keys):
    """Parameters with their own learning rate or weight decay."""

    params: Patterns
    """Names of parameters or modules, which may contain `*`."""
    lr: NonNegative | None = None
    """The group's learning rate."""
    weight_decay: NonNegative | None = None
    """The group's weight decay."""


class OptimizerConfig(Choice):
    """The local optimizer. Set either `name`, or both `matrices` and `others`."""

    name: OptimizerName | None = None
    """One optimizer for all parameters: a built-in one, or your own as `module:Class`. Its
    arguments, such as `lr`, go in the same section."""
    matrices: MatricesOptimizer | None = None
    """The optimizer of the matrices in hidden layers, such as `{name: muon, lr: 0.02}`."""
    others: OptimizerPart | None = None
    """The optimizer of all other parameters, such as `{name: adamw, lr: 3.0e-4}`."""
    param_groups: Annotated[dict[str, ParamGroup], BeforeValidator(_numbered)] | None = None
    """Parameters with their own `lr` or `weight_decay`, such as `{head: {params: classifier, lr:
    1.0e-3}}`; see docs/own_task.md."""
    train_loss_module: bool | None = None
    """Whether to train the parameters of a loss module. Required if its layers have any."""

    @model_validator(mode="after")
    def _one_or_two(self) -> OptimizerConfig:
        places = self.matrices, self.others
        one = self.name is not None and places == (None, None)
        two = self.name is None and None not in places and not self.options
        if not (one or two):
            raise ValueError(
                "must be one optimizer, such as {name: adamw, lr: 3.0e-4}, or two, such as"
                " {matrices: {name: muon, lr: 0.02}, others: {name: adamw, lr: 3.0e-4}}"
            )
        return self

    @property
    def has_one_lr(self) -> bool:
        """Whether all parameters have the same learning rate."""
        groups = (self.param_groups or {}).values()
        return self.name is not None and all(group.lr is None for group in groups)

    @property
    def lrs(self) -> list[float]:
        """The learning rate of each optimizer, and then of each group that has its own."""
        of_groups = [group.lr for group in (self.param_groups or {}).values()]
        of_optimizers = [part.options["lr"] for part in self.each.values()]
        return [lr for lr in (*of_optimizers, *of_groups) if lr is not None]

    @property
    def each(self) -> dict[str, OptimizerPart]:
        """The one or two configured optimizers, by their config key."""
        if self.matrices is None or self.others is None:
            assert self.name is not None, "checked above"
            return {"optimizer": OptimizerPart(name=self.name, **self.options)}
        return {"optimizer.matrices": self.matrices, "optimizer.others": self.others}


class Partition(Kind):
    """How the training samples are split over the workers.

    The `alpha` of `dirichlet_unequal` is per worker, and that of `dirichlet` is the sum over the
    classes, so their values are not comparable.
    """

    kind: str
    """One of the splits below. All but `dirichlet_unequal` give shards of equal size."""


class ScheduleConfig(Component):
    """The learning-rate schedule."""

    name: Name
    """A built-in schedule, or your own as `module:function`. Its options go in the same section."""


class MethodConfig(Component):
    """The method by which workers communicate and average."""

    name: Name
    """A built-in method, or your own as `module:function`. Its options go in the same section."""


class TaskConfig(Component):
    """What to train: a model, a loss and data."""

    name: Name
    """A built-in task, or your own function as `module:function`."""
    batch_size: PositiveInt = 32
    """Samples in one batch of one worker. If the task has a DataLoader, the default is its batch
    size."""
    partition: Partition | None = None
    """How the training samples are split over the workers; by default evenly and at random."""
    sampling: Literal["shuffle", "replacement", "full"] = "shuffle"
    """`shuffle` visits all samples before repeating any; `replacement` draws each independently;
    `full` uses all samples of a worker in every step, which gives exact gradients."""
    validation: Annotated[float, Field(gt=0, lt=1)] | None = None
    """The fraction of the training samples to hold out as a validation set."""

    @property
    def has_batch_size(self) -> bool:
        """Whether the config sets `batch_size`, instead of leaving it to the default."""
        return "batch_size" in self.model_fields_set

    @model_serializer(mode="wrap")
    def _serialize(self, serialize: Callable[[Any], dict[str, Any]]) -> dict[str, Any]:
        """Serialize the section, omitting the default `batch_size` if `sampling` is "full".

        A config that sets both keys is rejected, so the saved config could otherwise not be run.
        """
        keys = super()._serialize(serialize)
        if self.sampling == "full" and not self.has_batch_size:
            keys.pop("batch_size", None)
        return keys


class TopologyConfig(Choice):
    """Which workers are neighbours. Give a `name` or a `file`."""

    name: Name | None = None
    """A built-in topology, or your own function as `module:function`. Its options go in the same
    section."""
    file: str | None = None
    """A graph file, whose nodes are the workers."""
    weights: str | None = None
    """The rule for the mixing weights; by default metropolis, or uniform on directed graphs."""


class NormTestConfig(Keys):
    """Increase the batch size during the run when the gradient is mostly noise."""

    tolerance: Positive
    """The maximum noise of a gradient, as a multiple of its norm."""
    every: PositiveInt = 10
    """Steps between tests."""
    max_accumulate: Annotated[int, Field(gt=0, le=MAX_BATCHES)]
    """The maximum number of batches per step."""


class GradientConfig(Keys):
    """How a worker computes its gradient."""

    clip_norm: Positive | None = None
    """A gradient with a larger norm is scaled down to this norm. `parallel_sgd` clips the mean of
    the workers' gradients, as DDP does. With other methods, each worker clips its own gradient.
    `algorithm.ddp_recipe` converts DDP's norm for them."""
    clip_before_average: bool = False
    """With `parallel_sgd`, each worker clips its own gradient before the average. Nothing is then
    sent during the backward pass."""
    accumulate: Annotated[int, Field(gt=0, le=MAX_BATCHES)] = 1
    """The number of batches that are averaged into the gradient of one step."""
    mean_over: Literal["batches", "targets"] = "batches"
    """What has equal weight in a step's gradient and in the recorded loss. With `targets`, batches
    with unequal numbers of target tokens give the result of one large batch: over accumulated
    batches, a worker's processes and, with `parallel_sgd`, all workers."""
    autocast: Literal["bfloat16", "float16"] | None = None
    """The precision of matrix products in the forward and backward pass. `float16` includes loss
    scaling."""


class EmaConfig(Keys):
    """Keep an exponential moving average of the averaged model; see docs/own_task.md."""

    decay: Fraction
    """The share of the moving average that each step keeps."""
    warmup: bool = False
    """Whether the decay at step k is min(`decay`, (1 + k) / (10 + k))."""


class ScaleConfig(Keys):
    """Scale the learning rate from the batch that it was tuned for to the batch of this run."""

    rule: Literal["linear", "sqrt"]
    """`linear` suits SGD; `sqrt` suits Adam and RMSprop, and scales their other options too."""
    reference_batch: PositiveInt
    """The global batch size (samples per step of all workers) that the optimizer was tuned for."""


class Jitter(Kind):
    """How the time of a local step varies."""

    kind: str
    """The distribution; its options are listed below."""


class StragglersConfig(Keys):
    """Some steps take much longer than others."""

    probability: Probability
    """The probability that a worker's step is slow."""
    slowdown: AtLeastOne
    """The duration of a slow step, as a multiple of a normal step."""


class NodesConfig(Keys):
    """Workers that share a machine, and the links inside it."""

    workers_per_node: PositiveInt | None = None
    """Workers per machine; by default taken from the attribute `node` in the graph file."""
    latency_ms: NonNegative = 0.01
    """Latency between two workers on one machine."""
    bandwidth_gbps: Positive
    """Bandwidth between two workers on one machine, in each direction."""


class NetworkConfig(Keys):
    """The network that the simulated clock assumes; see docs/simulator.md."""

    file: str | None = None
    """A graph file of the cluster, whose nodes are the workers and whose edges are the cables."""
    latency_ms: NonNegative = 0.1
    """Latency of a link, one way."""
    bandwidth_gbps: Positive = 10.0
    """Bandwidth of a link, in each direction."""
    overhead: NonNegative = 0.0
    """Protocol overhead in bytes per byte of payload; 0.068 for TCP over Ethernet."""
    compute_ms: NonNegative | None = None
    """The time of a local step, with all its batches; by default it is measured at the start."""
    codec_ms: NonNegative | Literal["auto"] = "auto"
    """A worker's time to encode and decode the model for one average, if the method has a codec.
    `auto` is 12% of a step, or 0 for a cast to 16 bits and with `over`."""
    jitter: Jitter | None = None
    """How the time of a local step varies."""
    stragglers: StragglersConfig | None = None
    """Makes a few steps much slower than the others."""
    overlap: bool | None = None
    """Whether communication overlaps computation; the default matches workers on Ray.
    With `parallel_sgd`, true lets any gradient travel during the whole backward pass."""
    all_reduce: Literal["ring", "tree", "hierarchical"] = "ring"
    """How a global average is computed."""
    all_reduce_gbps: Positive | None = None
    """The bandwidth that an all-reduce reaches; by default `bandwidth_gbps`. It does not apply to
    gossip, or to encoded averages, such as those with `bits`, which are sent directly."""
    nodes: NodesConfig | None = None
    """Which workers share a machine."""


class OverConfig(Keys):
    """The rounds of workers that exchange through a bucket; see docs/sites.md."""

    quorum: PositiveInt = 1
    """The minimum number of workers that must contribute before a round can close."""
    grace_s: NonNegative | None = None
    """How long a round waits for the remaining workers once it has its quorum; by default as long
    as their transfers take."""
    patience_s: NonNegative = 600.0
    """How long a round waits for a worker that has begun to send."""
    delay: Count | None = None
    """The maximum number of steps that a worker trains while it waits for a round to close; by
    default unlimited."""
    outlier_factor: Annotated[float, Field(ge=1)] = 10.0
    """A pseudo-gradient is excluded if its norm exceeds that of recent rounds by this factor."""


def _one_error(value: Any, validate: Callable[[Any], Any]) -> Any:
    """Validate `greater_is_better`, without a separate error for each of its two forms."""
    try:
        return validate(value)
    except ValidationError:
        raise ValueError("must be true, false, or a mapping such as {dice: true}") from None


class RecordConfig(Keys):
    """How often the run records and evaluates."""

    every: PositiveInt = 10
    """Steps between records."""
    exact_consensus: bool | None = None
    """Whether records all-reduce the model for an exact consensus distance, instead of estimating
    it; by default only below 65,536 parameters, and without `bits` or `overlap`."""
    evaluate_every: Interval | None = None
    """Steps between evaluations, or `epoch`; by default only the last step is evaluated."""
    evaluations: PositiveInt | None = None
    """The approximate number of evenly spaced evaluations, instead of `evaluate_every`. Their
    interval is a multiple of `every`; 1 evaluates only the last step."""
    metric_for_best_model: str | None = None
    """`loss`, `accuracy` or one of the task's metrics. The run also keeps the model with the best
    value on the validation set, or else on the test set."""
    greater_is_better: Annotated[bool | dict[str, bool], WrapValidator(_one_error)] | None = None
    """Whether higher values of that metric are better; `{dice: true}` sets this by name. By default
    a metric's `higher_is_better` decides. Without either, the metric is only recorded."""
    early_stopping_patience: PositiveInt | None = None
    """The run finishes after this many evaluations in a row without a better model."""
    batch_size: PositiveInt | None = None
    """Samples in one batch of an evaluation; by default `task.batch_size`, or more if the model is
    small."""
    worker_test_samples: PositiveInt | None = None
    """The number of test samples on which each worker's local model is evaluated; by default
    10,000 / `workers`, but at least 100. From 10 million parameters on, a quarter of the test set
    replaces the 10,000 if that is less. All workers get the same samples."""
    train_samples: PositiveInt | None = None
    """The number of training samples on which the averaged model is evaluated; by default the size
    of the test set, but at least 2,000. From 10 million parameters on, it is a quarter of the test
    set, but at least 100. All samples are used if the task knows its optimum."""
    timeline: PositiveInt | None = None
    """The number of initial steps for which `timeline.json` shows which worker waits for which."""


class GradientNormsConfig(Keys):
    """Measure the gradient and its noise."""

    batches: Annotated[int, Field(ge=2, le=MAX_BATCHES)] = 16
    """The number of independent gradients used for the estimate."""


class SharpnessConfig(Keys):
    """Compute the largest eigenvalue of the loss's Hessian."""

    tolerance: Annotated[float, Field(gt=0, lt=1)] = 1e-3
    """The maximum relative error of the eigenvalue."""


class TraceConfig(Keys):
    """Estimate the trace of the loss's Hessian."""

    vectors: Annotated[int, Field(ge=2, le=MAX_BATCHES)] = 16
    """The number of random vectors used for the estimate."""


class DiagnosticsConfig(Keys):
    """Measure more than the loss during a run; see docs/run_directory.md."""

    every: PositiveInt
    """Steps between measurements."""
    samples_per_worker: PositiveInt = 512
    """The maximum number of samples per worker on which sharpness and trace are computed."""
    gradient_norms: GradientNormsConfig | None = None
    """Measures the gradient of the averaged model, and its noise."""
    sharpness: SharpnessConfig | None = None
    """Computes the largest eigenvalue of the Hessian at the averaged model."""
    trace: TraceConfig | None = None
    """Estimates the trace of the Hessian at the averaged model."""
    drift: bool = False
    """Measures how far each worker has moved since the last global average."""

    @property
    def curvature(self) -> bool:
        """Whether diagnostics need the Hessian."""
        return self.sharpness is not None or self.trace is not None

    @property
    def of_the_model(self) -> bool:
        """Whether diagnostics need the averaged model."""
        return self.curvature or self.gradient_norms is not None


class CheckpointConfig(Keys):
    """When and where the run saves checkpoints; see docs/run_directory.md."""

    every: CheckpointInterval | None = None
    """Steps between checkpoints, `epoch`, a duration such as `5m`, or `never`; by default about 10
    minutes."""
    keep: PositiveInt = 2
    """The number of most recent checkpoints to keep, besides one automatic checkpoint."""
    path: Annotated[str, Field(min_length=1)] | None = None
    """A folder or a URL such as `s3://bucket/run`; by default inside the run directory."""

    @property
    def is_periodic(self) -> bool:
        """Whether the user has asked for checkpoints at an interval."""
        return self.every not in (None, NEVER)

    @property
    def every_steps(self) -> int | None:
        """The steps between checkpoints, or None if `every` is not a number of steps."""
        return self.every if isinstance(self.every, int) else None

    @property
    def every_s(self) -> float | None:
        """The seconds between checkpoints, or None if `every` is not a duration."""
        return duration_s(self.every) if isinstance(self.every, str) else None


class SimConfig(Keys):
    """Options of the simulator."""

    device: Literal["cpu", "cuda"] = "cpu"
    """The device on which the simulator computes."""
    cuda_graph: bool = True
    """Whether to capture the GPU's work as a CUDA graph and replay it; see docs/simulator.md."""
    threads: PositiveInt | None = None
    """The number of compute threads; by default chosen from the size of the workload."""


class RayConfig(Keys):
    """Options of the Ray engine."""

    address: str | None = None
    """The Ray cluster to join, or `auto`; by default the run starts one on this machine."""
    cpus_per_worker: NonNegative = 1.0
    """CPU cores that Ray reserves for each worker."""
    gpus_per_worker: NonNegative = 0.0
    """GPUs per worker; with 0.25, four workers share one GPU."""
    resources: dict[str, Positive] | None = None
    """Custom Ray resources that each worker requires, such as `{a100: 1}`, to select machines."""
    env: list[str] | None = None
    """Names of environment variables that workers get from this process, such as `[HF_TOKEN]`."""
    processes_per_worker: PositiveInt = 1
    """The number of processes that share each worker's batch and model. On GPUs, each process has
    its own GPU."""
    fsdp: bool = True
    """Whether these processes shard the model with FSDP. If false, each has the whole model, as in
    DDP, but updates and sends only one shard; see docs/gpu_clusters.md."""
    fragments_per_shard: bool | None = None
    """Whether each of these processes cuts its own shard into equal `algorithm.fragments`, unlike
    the simulator. Resuming sets this where a stored run needs it."""
    send_early: bool | Literal["auto"] = "auto"
    """Whether to send the model during the backward pass, if that gives the same result. `auto`
    does so unless all workers start on the CPUs of one machine."""
    sizes: list[PositiveInt] | None = None
    """For unequal workers in `decentral launch`: each worker's size, as a multiple of the resources
    and processes above."""
    cpu_workers: Count = 0
    """The number of workers without a GPU. The other workers have `gpus_per_worker`."""
    backend: Literal["auto", "gloo", "nccl"] = "auto"
    """`auto` uses NCCL within a worker, and between workers of one process with their own GPUs.
    `nccl` also uses it between workers of several processes (experimental). `gloo` sends everything
    through host memory."""
    compile: bool = False
    """Whether `torch.compile` compiles the model."""
    readers: Annotated[int, Field(ge=0, le=MAX_READERS)] | Literal["auto"] = "auto"
    """The number of processes that prefetch each worker's batches, on Linux. `auto` is the loader's
    `num_workers`."""
    placement: Literal["neighbours", "rank"] = "neighbours"
    """`neighbours` puts neighbours on one machine where it can; `rank` keeps Ray's order."""
    timeout_s: Positive = 600.0
    """How long workers wait for a live worker that makes no progress, before it is dropped."""
    patience: AtLeastOne = 10.0
    """Extends `timeout_s` to this multiple of the time since a worker's last exchange."""
    ahead_s: NonNegative = 3.0
    """Seconds between workers' reports to the driver, when no decision depends on the reports."""

    @property
    def peer_backend(self) -> Literal["nccl", "gloo"]:
        """The backend between workers: NCCL requires that each process has its own GPU."""
        has_own_gpu = self.gpus_per_worker >= self.processes_per_worker and not self.cpu_workers
        by_default = self.backend == "auto" and self.processes_per_worker == 1
        is_chosen = has_own_gpu and (by_default or self.backend == "nccl")
        return "nccl" if is_chosen and can_reconfigure_nccl() else "gloo"

    @property
    def uses_fsdp(self) -> bool:
        """Whether each process of a worker holds only a shard of the module."""
        return self.fsdp and self.processes_per_worker > 1

    def processes(self, workers: int) -> list[int]:
        """Return the number of processes of each worker."""
        return [size * self.processes_per_worker for size in self.sizes or [1] * workers]


def as_name(text: str) -> str:
    """Convert `text` to a valid run `name` by replacing disallowed characters with underscores."""
    return re.sub(r"[^A-Za-z0-9._-]+", "_", text).strip("_") or "run"


class Config(Keys):
    """The config of a run. It takes the same keys as the YAML file, and validates them.

    Pass a section as a mapping, such as `record={"every": 20}`. The task, the method and the
    topology may also be Python objects: a function, a Task, a step rule or a networkx graph.

    Raises:
        UserError: if a key is unknown or a value is invalid. The message names each such key, its
            value, and what is allowed.
    """

    name: Annotated[str, Field(pattern=r"^[\w ._-]+$")] = "run"
    """The run's name, which is the prefix of its directory's name."""
    seed: Seed = 0
    """The seed of all random numbers."""
    workers: Section[Annotated[int, Field(gt=0, le=MAX_WORKERS)], None]
    """The number of workers; `{min: 4, max: 16}` uses as many as fit on the cluster."""
    min_workers: PositiveInt | None = None
    """The run ends if fewer workers than this remain; `workers: {min: 4, max: 16}` sets it."""
    on_worker_failure: Literal["replace", "shrink", "stop"] = "replace"
    """If a worker fails, `replace` it, `shrink` the run to the other workers, or `stop` the run."""
    on_not_finite: Literal["warn", "stop", "continue"] = "warn"
    """What to do when a loss or model becomes infinite or NaN. `warn` fails only if no worker's
    model is finite, `stop` fails at once, and `continue` never fails, as in a sweep."""
    steps: PositiveInt = 0  # until epochs.py has set it
    """The number of steps that each worker takes. Set this or `epochs`."""
    epochs: Annotated[float, Field(gt=0, le=1e9)] | None = None
    """The number of passes of all workers together over the data."""
    steps_per_epoch: PositiveInt | None = None
    """The length of an epoch; by default the samples divided by the global batch, rounded up."""
    pace: Literal["equal", "by_speed"] = "equal"
    """`by_speed` lets slow workers skip steps between two exchanges, so that no worker waits."""
    weighting: Literal["equal", "samples"] = "equal"
    """`samples` weighs each worker by its number of training samples."""
    participation: Share = 1.0
    """The fraction of the workers that is sampled to train in each round, as in FedAvg."""
    engine: Literal["sim", "ray", "launch"] = "sim"
    """`sim` simulates all workers in one process; `ray` starts a process for each worker. If this
    is not set, `ray.address` as an override selects `ray`. `launch` appears only in the config that
    `decentral launch` writes."""
    task: Section[TaskConfig, object]
    """What to train: a model, a loss and data."""
    optimizer: Section[OptimizerConfig, str | type]
    """The local optimizer, or one optimizer for matrices and one for the other parameters."""
    lr_schedule: Section[ScheduleConfig | None, str | Callable[..., Any]] = default(None)
    """The `name` of a learning-rate schedule, with its arguments; by default a constant rate."""
    gradient: Section[GradientConfig, None] = default(GradientConfig())
    """How a worker computes its gradient."""
    buffers: Literal["average", "local", "recalibrate"] = "average"
    """How to treat BatchNorm's statistics: `average` them, keep them `local`, or `recalibrate` them
    before each evaluation."""
    ema: Section[EmaConfig | None, float] = default(None)
    """Keeps a moving average of the weights; `ema: 0.999` is short for `ema: {decay: 0.999}`."""
    norm_test: Section[NormTestConfig | None, None] = default(None)
    """Increases the batch size when the gradient is mostly noise."""
    scale_lr: Section[ScaleConfig | None, None] = default(None)
    """Scales the learning rate to the global batch; an elastic run counts the present workers."""
    algorithm: Section[MethodConfig, object]
    """The `name` of a method, with its options; see docs/methods.md."""
    topology: Section[
        TopologyConfig | None, str | nx.Graph | Sequence[nx.Graph] | Callable[..., Any]
    ] = default(None)
    """Which workers are neighbours; methods that gossip need it."""
    network: Section[NetworkConfig, None] = default(NetworkConfig())
    """The network that the simulated clock assumes."""
    over: Section[OverConfig | None, None] = default(None)
    """Simulates workers that exchange through a bucket, and do not wait for each other."""
    faults: Section[list[Fault], Sequence[Mapping[str, Any]]] = default([])
    """Failures to simulate; see docs/faults.md."""
    record: Section[RecordConfig, None] = default(RecordConfig())
    """How often the run records and evaluates."""
    diagnostics: Section[DiagnosticsConfig | None, None] = default(None)
    """What to measure besides the loss."""
    checkpoint: Section[CheckpointConfig, None] = default(CheckpointConfig())
    """When and where the run saves checkpoints."""
    loggers: Section[list[Named], Sequence[str | Mapping[str, Any]]] = default([])
    """Additional destinations for records, such as `[tensorboard]`; see docs/run_directory.md."""
    dtype: Literal["float32", "float64", "bfloat16"] = "float32"
    """The precision of parameters and gradients; by default float64 if your own model has it.
    bfloat16 costs accuracy (docs/simulator.md)."""
    sim: Section[SimConfig, None] = default(SimConfig())
    """Options of the simulator."""
    ray: Section[RayConfig, None] = default(RayConfig())
    """Options of the Ray engine."""

    if not TYPE_CHECKING:  # hidden from type checkers, so that editors show the keys above

        def __init__(self, /, **keys):
            drop_removed_keys(keys)  # users also start new runs from a stored config
            keys = written_out(keys, Config)
            check_keys(keys, Config)
            missing = [] if {"steps", "epochs"} & {*keys} else ["steps"]
            try:
                super().__init__(**keys)
            except ValidationError as error:
                raise validation_error(error, missing=missing) from None
            if missing:
                raise UserError("is required; set it, or epochs", "steps")
            _check_workers(self)

    @property
    def samples_per_step(self) -> int:
        """The number of samples in all batches of one worker's step."""
        return self.task.batch_size * self.gradient.accumulate

    @property
    def local_epochs(self) -> int | None:
        """`algorithm.local_epochs` of a built-in method. A user's own method gets the option."""
        return None if self.algorithm.is_own else self.algorithm.options.get("local_epochs")

    @property
    def has_rounds(self) -> bool:
        """Whether workers may be idle for a round or a part of it."""
        return self.participation < 1 or self.local_epochs is not None

    @property
    def simulates_on_gpu(self) -> bool:
        """Whether the run uses the simulator, on a GPU."""
        return self.engine == "sim" and self.sim.device != "cpu"

    @property
    def has_gpu_actors(self) -> bool:
        """Whether the model trains on GPUs of a cluster, so that the driver should not run it."""
        return self.engine == "ray" and self.ray.gpus_per_worker > 0

    @property
    def evaluation_interval(self) -> int | None:
        """The number of steps between evaluations, or None if only the last step is evaluated."""
        record = self.record
        if record.evaluate_every is not None or record.evaluations in (None, 1):
            return record.evaluate_every
        return record.every * max(1, round(self.steps / (record.evaluations * record.every)))

    @property
    def saves_after_worker_failure(self) -> bool:
        """Whether healthy workers save if a worker's failure ends the run.

        With `stop` and periodic checkpoints, a resume instead repeats the steps with all workers.
        """
        return self.on_worker_failure != "stop" or not self.checkpoint.is_periodic

    def known(self, exclude: Collection[str] = ()) -> dict[str, Any]:
        """Return the config as a dictionary, without secrets, None and the keys in `exclude`.

        For a run of `decentral launch`, only the keys that were set explicitly are included,
        because the user's training loop determines the rest.
        """
        exclude = {*exclude} if self.steps else {*exclude, "steps"}
        is_launched = self.engine == "launch"
        return masked(
            self.model_dump(exclude_none=True, exclude_unset=is_launched, exclude=exclude)
        )


def _check_workers(config: Config) -> None:
    ray = config.ray
    if config.min_workers is not None and config.min_workers > config.workers:
        raise UserError(
            f"must be at most workers, which is {config.workers}; got {config.min_workers}",
            "min_workers",
        )
    for name in ray.env or ():
        if not name.isidentifier():
            raise UserError(
                "takes only names, so that no value is stored with the run; export the variable"
                f" {name.partition('=')[0]}, and list its name",
                "ray.env",
            )
        if name == "CUDA_VISIBLE_DEVICES":
            raise UserError(f"Ray sets {name} for each worker; remove it", "ray.env")
    if ray.sizes is not None and len(ray.sizes) != config.workers:
        raise UserError(
            f"must have a number for each of the {config.workers} workers; got {ray.sizes}",
            "ray.sizes",
        )
    if builtin := {"CPU", "GPU"} & {*(ray.resources or ())}:
        key = f"ray.{min(builtin).lower()}s_per_worker"
        raise UserError(
            f"is for custom resources; set {key} in place of {min(builtin)}", "ray.resources"
        )
    message = None
    if not ray.gpus_per_worker:
        message = "needs GPUs for the other workers; set ray.gpus_per_worker, or remove cpu_workers"
    elif ray.cpu_workers >= config.workers:
        message = f"must be below workers, which is {config.workers}; got {ray.cpu_workers}"
    elif config.min_workers is not None:
        message = "cannot be used when the number of workers may change; set workers to one number"
    if ray.cpu_workers and message is not None:
        raise UserError(message, "ray.cpu_workers")
