"""The keys of a config: types, limits and defaults.

The text under a key is its description in the documentation (docs/config.md). The options of a
task, a topology or a method are not here: they are parameters of its function (options.py).
"""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import (
    Field,
    SerializerFunctionWrapHandler,
    ValidationError,
    model_serializer,
    model_validator,
)

from decentral.config.faults import Fault
from decentral.config.keys import check_keys, written_out
from decentral.config.options import validation_error
from decentral.config.types import (
    Choice,
    Component,
    Count,
    Keys,
    Name,
    Named,
    NonNegative,
    Positive,
    PositiveInt,
    Probability,
    Section,
    Share,
    default,
)
from decentral.errors import UserError

if TYPE_CHECKING:
    import networkx as nx

    from decentral.algorithms import Algorithm
    from decentral.tasks import Task
    from decentral.training.rule import Rule

MAX_WORKERS = 100_000
MAX_BATCHES = 1_000_000  # a step
MAX_READERS = 256  # of a worker
Seed = Annotated[int, Field(ge=0, lt=2**63)]


class OptimizerConfig(Choice):
    """What turns gradients into steps. Give a `name`, or `matrices` and `others`."""

    name: str | None = None
    """One optimizer for all parameters; its arguments, such as `lr`, stand beside the name."""
    matrices: Component | None = None
    """The optimizer of the matrices in hidden layers, such as `{name: muon, lr: 0.02}`."""
    others: Component | None = None
    """The optimizer of all other parameters, such as `{name: adamw, lr: 3.0e-4}`."""

    @model_validator(mode="after")
    def _one_or_two(self) -> "OptimizerConfig":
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
    def each(self) -> dict[str, Component]:
        """The optimizers, one or two, by their key in the config."""
        if self.matrices is None or self.others is None:
            assert self.name is not None, "checked above"
            return {"optimizer": Component(name=self.name, **self.options)}
        return {"optimizer.matrices": self.matrices, "optimizer.others": self.others}


class Partition(Choice):
    """How the training samples are split over the workers."""

    kind: str
    """`iid`, `dirichlet`, `dirichlet_unequal`, `by_class` or `by_target`; the options of each are
    listed below. All but `dirichlet_unequal` give shards of equal size."""


class MethodConfig(Component):
    """How workers exchange what they learn."""

    name: Name
    """A built-in method, or your own as `module:function`; its options stand beside the name."""


class TaskConfig(Component):
    """What to train: a model, a loss and data."""

    name: Name
    """A built-in task, or your own function as `module:function`."""
    batch_size: PositiveInt = 32
    """Samples in one batch of one worker. Leave it out with `sampling: full`."""
    partition: Partition | None = None
    """How the training samples are split over the workers; by default evenly and at random."""
    sampling: Literal["shuffle", "replacement", "full"] = "shuffle"
    """`shuffle` goes through all samples before any repeats; `replacement` draws each at random;
    `full` takes all samples of a worker in every step, which gives exact gradients."""
    validation: Annotated[float, Field(gt=0, lt=1)] | None = None
    """The fraction of the training samples that is held out, for choosing among runs."""

    @model_serializer(mode="wrap")
    def _omit_unused_batch_size(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Leave out the default batch size of a full batch, so that a saved config stays valid."""
        keys = serialize(self)
        if self.sampling == "full" and "batch_size" not in self.model_fields_set:
            keys.pop("batch_size", None)
        return keys


class TopologyConfig(Choice):
    """Which workers are neighbours. Give a `name` or a `file`."""

    name: Name | None = None
    """A built-in topology, or your own function as `module:function`; its options stand beside the
    name."""
    file: str | None = None
    """A graph file, whose nodes are the workers."""
    weights: str | None = None
    """The rule for the mixing weights; by default metropolis, or uniform on directed graphs."""


class NormTestConfig(Keys):
    """Let batches grow during the run, when the gradient is mostly noise."""

    tolerance: Positive
    """The most noise that a gradient may have, as a multiple of its norm."""
    every: PositiveInt = 10
    """Steps between tests."""
    max_accumulate: Annotated[int, Field(gt=0, le=MAX_BATCHES)]
    """The most batches that a step may take."""


class GradientConfig(Keys):
    """How a worker computes its gradient."""

    clip_norm: Positive | None = None
    """A gradient with a larger norm is scaled down to this norm."""
    accumulate: Annotated[int, Field(gt=0, le=MAX_BATCHES)] = 1
    """Batches that are averaged into the gradient of one step."""
    autocast: Literal["bfloat16"] | None = None
    """The precision of matrix products in the forward and backward pass."""


class ScaleConfig(Keys):
    """Scale the learning rate from the batch that it was tuned for to the batch of this run."""

    rule: Literal["linear", "sqrt"]
    """`linear` suits SGD; `sqrt` suits Adam and RMSprop, and scales their other options too."""
    reference_batch: PositiveInt
    """Samples in one step of all workers for which the optimizer's options were tuned."""


class Jitter(Choice):
    """How the time of a local step varies."""

    kind: str
    """The distribution; its options are listed below."""


class StragglersConfig(Keys):
    """Some steps take much longer than others."""

    probability: Probability
    """How likely it is that a worker's step is slow."""
    slowdown: Annotated[float, Field(ge=1, allow_inf_nan=False)]
    """How many times as long a slow step takes."""


class NodesConfig(Keys):
    """Workers that share a machine, and the links inside it."""

    workers_per_node: PositiveInt | None = None
    """Workers on each machine; by default the graph file says it, in the attribute `node`."""
    latency_ms: NonNegative = 0.01
    """Latency between two workers on one machine."""
    bandwidth_gbps: Positive
    """Bandwidth between two workers on one machine, each way."""


class NetworkConfig(Keys):
    """The network that the simulated clock assumes; see docs/simulator.md."""

    file: str | None = None
    """A graph file of the cluster: its nodes are the workers, its edges the cables."""
    latency_ms: NonNegative = 0.1
    """Latency of a link, one way."""
    bandwidth_gbps: Positive = 10.0
    """Bandwidth of a link, each way."""
    overhead: NonNegative = 0.0
    """Bytes that the protocol adds to each byte of a message; 0.068 for TCP over Ethernet."""
    compute_ms: NonNegative | None = None
    """The time of a local step; by default it is measured when the run starts."""
    jitter: Jitter | None = None
    """How the time of a local step varies."""
    stragglers: StragglersConfig | None = None
    """Makes a few steps much slower than the others."""
    overlap: bool | None = None
    """Whether workers exchange while they compute; by default, if the method allows it."""
    all_reduce: Literal["ring", "tree", "hierarchical"] = "ring"
    """How workers compute a global average."""
    all_reduce_gbps: Positive | None = None
    """The bandwidth that an all-reduce reaches; by default `bandwidth_gbps`."""
    nodes: NodesConfig | None = None
    """Which workers share a machine."""


class OverConfig(Keys):
    """The rounds of workers that exchange through a bucket; see docs/sites.md."""

    quorum: PositiveInt = 1
    """A round can close when so many workers have contributed."""
    grace_s: NonNegative | None = None
    """How long a round then waits for the others; by default as long as their transfers need."""
    patience_s: NonNegative = 600.0
    """How long a round waits for a worker that has begun to send."""
    delay: Annotated[int, Field(ge=0)] | None = None
    """For how many steps a worker may train on until the round is closed; by default no limit."""
    outlier_factor: Annotated[float, Field(ge=1)] = 10.0
    """A pseudo-gradient is left out if its norm is so many times that of recent rounds."""
    format: Literal[1, 2] = 2
    """The rules of the rounds; 1 stands in a resumed run that release 0.2 has begun."""


class RecordConfig(Keys):
    """How often the run records and evaluates."""

    every: PositiveInt = 10
    """Steps between records."""
    evaluate_every: PositiveInt | None = None
    """Steps between evaluations; by default only the last step is evaluated."""
    worker_test_samples: PositiveInt | None = None
    """Test samples for the model of each worker; by default 10,000 / `workers`, but at least 100.
    If the test set is larger, workers get different ones."""
    train_samples: PositiveInt | None = None
    """Training samples on which the averaged model is evaluated; by default as many as the test set
    has, but at least 2,000. It takes all of them if the task knows its optimum."""
    timeline: PositiveInt | None = None
    """The number of first steps for which `timeline.json` shows who waits for whom."""


class GradientNormsConfig(Keys):
    """Measure the gradient and its noise."""

    batches: Annotated[int, Field(ge=2, le=MAX_BATCHES)] = 16
    """Independent gradients that the estimate takes."""


class SharpnessConfig(Keys):
    """Compute the largest eigenvalue of the loss's Hessian."""

    tolerance: Annotated[float, Field(gt=0, lt=1)] = 1e-3
    """The relative error that is allowed."""


class TraceConfig(Keys):
    """Estimate the trace of the loss's Hessian."""

    vectors: Annotated[int, Field(ge=2, le=MAX_BATCHES)] = 16
    """Random vectors that the estimate takes."""


class DiagnosticsConfig(Keys):
    """Measure more than the loss during a run; see docs/diagnostics.md."""

    every: PositiveInt
    """Steps between measurements."""
    samples_per_worker: PositiveInt = 512
    """The most samples of each worker that sharpness and trace are computed on."""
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

    every: PositiveInt | None = None
    """Steps between checkpoints; by default there is one only when you stop the run."""
    keep: PositiveInt = 2
    """How many of the newest checkpoints stay."""
    path: Annotated[str, Field(min_length=1)] | None = None
    """A folder or a URL such as `s3://bucket/run`; by default inside the run directory."""


class SimConfig(Keys):
    """Options of the simulator."""

    device: Literal["cpu", "cuda"] = "cpu"
    """Where the simulator computes."""
    cuda_graph: bool = True
    """Whether to record a GPU's work once and replay it; see docs/simulator.md."""
    threads: PositiveInt | None = None
    """Threads that compute; by default as many as the work is worth."""


class RayConfig(Keys):
    """Options of the Ray engine."""

    address: str | None = None
    """The Ray cluster to join, or `auto`; by default the run starts one on this machine."""
    cpus_per_worker: NonNegative = 1.0
    """CPU cores that Ray reserves for each worker."""
    gpus_per_worker: NonNegative = 0.0
    """GPUs of each worker; with 0.25, four workers share one."""
    resources: dict[str, Positive] | None = None
    """Ray's custom resources that each worker needs, such as `{a100: 1}`: they choose machines."""
    processes_per_worker: PositiveInt = 1
    """Processes that share each worker's model by FSDP. On GPUs, each has one of its own."""
    sizes: list[PositiveInt] | None = None
    """How many times the above each worker of `decentral launch` has, if they are unequal."""
    cpu_workers: Count = 0
    """How many workers have no GPU, while the others have `gpus_per_worker`."""
    compile: bool = False
    """Whether `torch.compile` compiles the model."""
    readers: Annotated[int, Field(ge=0, le=MAX_READERS)] = 0
    """Processes of each worker that load its batches ahead of time."""
    placement: Literal["neighbours", "rank"] = "neighbours"
    """`neighbours` puts neighbours on one machine where it can; `rank` keeps Ray's order."""
    timeout_s: Positive = 300.0
    """How long a worker waits for others before the first exchange; with `participation`, the
    least that it waits later."""
    patience: Annotated[float, Field(ge=1, allow_inf_nan=False)] = 10.0
    """How long a worker waits for others later, as a multiple of its own working time."""
    ahead_s: NonNegative = 3.0
    """Seconds between workers' reports, when no decision depends on them."""

    @property
    def backend(self) -> Literal["nccl", "gloo"]:
        """What connects the workers. NCCL needs workers of one process, each with its own GPU."""
        own = self.gpus_per_worker >= 1 and not self.cpu_workers and self.processes_per_worker == 1
        return "nccl" if own else "gloo"

    def processes(self, workers: int) -> list[int]:
        """The number of processes of each worker."""
        return [size * self.processes_per_worker for size in self.sizes or [1] * workers]


def as_name(text: str) -> str:
    """A text as the `name` of a run, which begins that of its directory."""
    return re.sub(r"[^A-Za-z0-9._-]+", "_", text).strip("_") or "run"


class Config(Keys):
    """The config of a run: the same keys as in YAML, checked when it is made.

    A section is a mapping, such as `record={"every": 20}`. The task, the method and the topology
    may be objects: a function, a Task, a step rule, a networkx graph. Raises UserError, which names
    each wrong key, its value, and what is allowed.
    """

    name: Annotated[str, Field(pattern=r"^[A-Za-z0-9._-]+$")] = "run"
    """The run's name, which begins the name of its directory."""
    seed: Seed = 0
    """The seed of all random numbers."""
    workers: Section[Annotated[int, Field(gt=0, le=MAX_WORKERS)], None]
    """How many workers train; `{min: 4, max: 16}` takes as many as the cluster has room for."""
    min_workers: PositiveInt | None = None
    """The run ends when fewer workers are left; `workers: {min: 4, max: 16}` sets it."""
    on_worker_failure: Literal["replace", "shrink", "stop"] = "replace"
    """After a worker's death: start another one, go on without it, or stop the run."""
    on_not_finite: Literal["warn", "stop"] = "warn"
    """When a loss or model becomes infinite or NaN: say so and go on, or stop the run."""
    steps: PositiveInt
    """How many steps each worker takes."""
    pace: Literal["equal", "by_speed"] = "equal"
    """`by_speed` lets slow workers skip steps between two exchanges, so that nobody waits."""
    weighting: Literal["equal", "samples"] = "equal"
    """`samples` weighs each worker by its number of training samples."""
    participation: Share = 1.0
    """The share of the workers that is drawn to train in each round, as in FedAvg."""
    engine: Literal["sim", "ray", "launch"] = "sim"
    """`sim` simulates all workers in one process; `ray` starts a process for each worker. `launch`
    stands in the config that `decentral launch` writes."""
    task: Section[TaskConfig, "str | Task | Callable[..., Task]"]
    """What to train: a model, a loss and data."""
    optimizer: Section[OptimizerConfig, str]
    """What turns gradients into steps: one optimizer, or one for matrices and one for the rest."""
    lr_schedule: Section[Component | None, str] = default(None)
    """The `name` of a learning-rate schedule, with its arguments; by default it is constant."""
    gradient: Section[GradientConfig, None] = default(GradientConfig())
    """How a worker computes its gradient."""
    buffers: Literal["average", "local", "recalibrate"] = "average"
    """BatchNorm's statistics: average them, keep them local, or compute them anew to evaluate."""
    norm_test: Section[NormTestConfig | None, None] = default(None)
    """Lets batches grow when the gradient is mostly noise."""
    scale_lr: Section[ScaleConfig | None, None] = default(None)
    """Scales the learning rate to the batch of this run."""
    algorithm: Section[
        MethodConfig, "str | Algorithm | Rule | type[Rule] | Callable[..., Algorithm | Rule]"
    ]
    """The `name` of a method, with its options; see docs/methods.md."""
    topology: Section[
        TopologyConfig | None, "str | nx.Graph | Sequence[nx.Graph] | Callable[..., Any]"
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
    """Where records go too, such as `[tensorboard]`; see docs/run_directory.md."""
    dtype: Literal["float32", "float64", "bfloat16"] = "float32"
    """The precision of parameters and gradients; bfloat16 costs accuracy (docs/simulator.md)."""
    sim: Section[SimConfig, None] = default(SimConfig())
    """Options of the simulator."""
    ray: Section[RayConfig, None] = default(RayConfig())
    """Options of the Ray engine."""

    if not TYPE_CHECKING:  # editors show the keys above

        def __init__(self, /, **keys):
            keys = written_out(keys, Config)
            check_keys(keys, Config)
            try:
                super().__init__(**keys)
            except ValidationError as error:
                raise validation_error(error) from None
            _check_workers(self)

    def known(self, exclude: Collection[str] = ()) -> dict[str, Any]:
        """The keys and their values, without those that are None.

        For a launched run these are only the keys that are known: its loop decides all others.
        """
        return self.model_dump(
            exclude_none=True, exclude_unset=self.engine == "launch", exclude={*exclude}
        )


def _check_workers(config: Config) -> None:
    """Raise UserError if the keys that count workers do not fit each other."""
    ray, wrong = config.ray, None
    if config.min_workers is not None and config.min_workers > config.workers:
        raise UserError(
            f"must be at most workers, which is {config.workers}; got {config.min_workers}",
            "min_workers",
        )
    if ray.sizes is not None and len(ray.sizes) != config.workers:
        raise UserError(
            f"must have a number for each of the {config.workers} workers; got {ray.sizes}",
            "ray.sizes",
        )
    if own := {"CPU", "GPU"} & {*(ray.resources or ())}:
        key = f"ray.{min(own).lower()}s_per_worker"
        raise UserError(
            f"is for custom resources; set {key} in place of {min(own)}", "ray.resources"
        )
    if not ray.gpus_per_worker:
        wrong = "needs GPUs for the other workers; set ray.gpus_per_worker, or remove cpu_workers"
    elif ray.cpu_workers >= config.workers:
        wrong = f"must be below workers, which is {config.workers}; got {ray.cpu_workers}"
    elif config.min_workers is not None:
        wrong = "cannot be used when the number of workers may change; set workers to one number"
    if ray.cpu_workers and wrong is not None:
        raise UserError(wrong, "ray.cpu_workers")
