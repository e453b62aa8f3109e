"""Make a plan from the options of `decentral plan`."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

from decentral.algorithms import has_ddp_recipe
from decentral.algorithms.selection import choose_algorithm
from decentral.algorithms.validation import check_method, check_optimizers, config_errors, refuse
from decentral.cli.tools.plan.buckets import (
    BucketEstimate,
    distinct,
    estimate_for_bucket,
    for_buckets,
)
from decentral.cli.tools.plan.candidates import (
    Candidate,
    candidates,
    candidates_for_hosts,
    overlapped,
    quantized,
)
from decentral.cli.tools.plan.cluster import Cluster, count_workers
from decentral.cli.tools.plan.estimate import Estimate, estimate, rank, topology_of
from decentral.cli.tools.plan.language_models import (
    HostEstimate,
    bytes_of_number,
    clock_of_hosts,
    estimate_for_hosts,
    rank_for_hosts,
    sent_as,
)
from decentral.cli.tools.plan.options import METHODS, HostOptions, PlanOptions, Work, option_of
from decentral.cli.tools.plan.search import Found, Search, Target, config_of
from decentral.cli.tools.plan.worth import MAX_SLOWDOWN, STEPS_RESOLUTION, TIME_TOLERANCE, mildest
from decentral.config.reading import find_files, load, override, to_yaml
from decentral.config.schema import Config
from decentral.engines.experiment import Experiment, build
from decentral.engines.resolving import DTYPES
from decentral.errors import UserError
from decentral.topology import Topology
from decentral.training.model.flat_model import trained_parts
from decentral.training.optim.optimizers import factories
from decentral.utils.messages import warn

# Config keys that a plan sets itself, and the options that control them.
RESERVED_KEYS = {
    "algorithm": "--method and --period",
    "topology": "--topology",
    "workers": "--workers or --cluster",
    "network": "--cluster, or the options for links",
    "dtype": "--dtype",
}
# Config keys that change a run's time or traffic in ways that only a search simulates.
UNESTIMATED_KEYS = "pace", "faults", "norm_test"
# Options that apply both with and without --hosts.
SHARED_OPTIONS = {
    "hosts",
    "parameters",
    "dtype",
    "method",
    "period",
    "compute_ms",
    "codec_ms",
    "latency_ms",
}
LATENCY_MS = 10.0  # between hosts
TOKENS_PER_PARAMETER = 20  # Hoffmann et al. 2022, arXiv 2203.15556


@dataclass(frozen=True)
class Plan:
    """The result of a plan without --hosts.

    Attributes:
        cluster: The workers and their links.
        size: The size of the model, in bytes.
        work: The length of the training and the kind of data.
        estimates: The estimates of all candidates, the best first.
        best: The user's config with the keys of the best candidate, if there is a task.
        target: The target of the search, if there is one.
        found: The results of the search, the best first.
        worker_steps: The steps that the search simulated, summed over all workers.
    """

    cluster: Cluster
    size: int
    work: Work
    estimates: list[Estimate]
    best: dict[str, Any] | None = None
    target: Target | None = None
    found: list[Found] | None = None
    worker_steps: int = 0

    def write(self, path: Path) -> None:
        """Write the best config as YAML. Raises UserError if no candidate reached the target."""
        if self.best is None:
            raise UserError(
                "no candidate reached the target, so there is no config to write; try more"
                " --max-steps, another --lr or an easier target",
                "--write",
            )
        if self.work.steps is None:
            warn(f"{path} trains for {self.best['steps']} steps; set --steps or epochs=N to choose")
        lr = self.best["optimizer"].get("lr")
        if lr and self.found is None and "lr" not in self.work.model_fields_set:
            warn(f"{path} has the untuned learning rate {lr}; set --lr, or search with --target")
        find_files(self.best, Path())
        path.write_text(to_yaml(self.best))

    def json(self) -> dict[str, Any]:
        """Return the whole plan in JSON types."""
        candidate = "method", "topology", "period", "bits", "overlap", "ddp_recipe"
        search = None
        if self.found is not None and self.target is not None:
            names = "lr", "time_s", "spread_s", "times_s", "steps", "dropped"
            found = [_pick(row.candidate, *candidate) | _pick(row, *names) for row in self.found]
            search = {**self.target._asdict(), "worker_steps": self.worker_steps, "found": found}
        names = "step_s", "bytes_per_worker_and_step", "terms_s", "dominated_by", "beta"
        names += "transient_steps", "seconds", "too_short", "seconds_to_loss", "warmup_step_s"
        return {
            "workers": self.cluster.workers,
            "network": self.cluster.section,
            "message_bytes": self.size,
            "work": self.work.model_dump(include=set(Work.model_fields)),
            "estimates": [
                _pick(e.candidate, *candidate) | _pick(e, *names) for e in self.estimates
            ],
            "search": search,
            "best": None if self.best is None else load(self.best).known(),
        }


@dataclass(frozen=True)
class HostPlan:
    """The result of a plan with --hosts.

    Attributes:
        estimates: The estimates of all candidates, the best first.
        buckets: The estimates of selected candidates if the hosts exchange through a bucket.
    """

    options: PlanOptions
    cluster: Cluster
    parameters: float
    tokens: float
    steps: float
    estimates: list[HostEstimate]
    buckets: list[BucketEstimate]

    def json(self) -> dict[str, Any]:
        """Return the whole plan in JSON types."""
        candidate = "method", "period", "fragments", "delay", "code", "outer", "bits"
        names = "step_s", "seconds", "computing", "bytes_per_gpu", "reported", "seconds_to_loss"
        return {
            **_pick(self.options, "hosts", "gpus_per_host", "wan_gbps", "dtype"),
            "latency_ms": self.cluster.network["latency_ms"],
            **_pick(self, "parameters", "tokens", "steps"),
            "compute_s": self.cluster.compute_s,
            "estimates": [
                _pick(e.candidate, *candidate) | _pick(e, *names) for e in self.estimates
            ],
            "buckets": [
                _pick(e.candidate, *candidate)
                | _pick(e, "every", "seconds", "gigabytes", "price", "requests")
                for e in self.buckets
            ],
        }


def _pick(source: object, *names: str) -> dict[str, Any]:
    """Return the named attributes of `source` as a dict, converting named tuples to dicts."""
    values = {name: getattr(source, name) for name in names}
    return {k: v._asdict() if hasattr(v, "_asdict") else v for k, v in values.items()}


def plan(options: PlanOptions) -> Plan | HostPlan:
    """Rank methods by their time on a cluster. Raises UserError for inconsistent `options`."""
    check(options)
    return _plan(options) if options.hosts is None else _plan_for_hosts(options)


def _plan(options: PlanOptions) -> Plan:
    """Rank methods, topologies and periods for a cluster of workers (the mode without --hosts)."""
    target = None if options.target is None else Target.parse(options.target)
    workers = count_workers(options)
    base, experiment = {}, None
    if options.parameters is not None:
        size = round(options.parameters * DTYPES[options.dtype].itemsize)
        shapes, scale = ((workers, 1024),), options.parameters / (workers * 1024)
    else:
        base, experiment, options = _read_task(options, workers)
        size = experiment.message_size
        shapes = tuple(part.shape for part in trained_parts(experiment.task.model).values())
        scale = 1.0
    cluster = Cluster.build(options, size)
    codec_s = options.codec_s(cluster.compute_s)
    base["network"] = cluster.section | {"codec_ms": codec_s * 1e3}
    considered = candidates(workers, cluster.file, options.method, options.topology, options.period)
    if options.ddp_overlap:
        considered = [replace(each, ddp_overlap=each.is_ddp) for each in considered]
    suits_recipe = _suits_recipe(options, experiment)
    refused: dict[str, tuple[Candidate, UserError]] = {}  # the first of each method

    @cache
    def estimate_of(candidate: Candidate) -> Estimate:
        """Estimate `candidate`, with `ddp_recipe` unless its warm-up costs too much time."""
        candidate = replace(candidate, ddp_recipe=False)
        sent = round(scale * candidate.sent_bytes(shapes, DTYPES[options.dtype], workers))
        model = experiment or size
        result = estimate(candidate, cluster, sent, options, codec_s, model, options.dtype)
        if not (suits_recipe and has_ddp_recipe(candidate.method)):
            return result
        warmup_s = estimate_of(Candidate("parallel_sgd", bits=candidate.bits)).step_s
        converted = replace(candidate, ddp_recipe=True)
        with_recipe = replace(result, candidate=converted, warmup_step_s=warmup_s)
        is_cheap = with_recipe.mean_step_s <= (1 + TIME_TOLERANCE) * result.step_s
        return with_recipe if is_cheap else result

    def estimates_of(these: list[Candidate]) -> Iterator[Estimate]:
        """Estimate the candidates that can run with their topology and the user's config."""
        for candidate in these:
            topology = topology_of(candidate.topology, workers)
            try:
                if experiment is not None:
                    _check_config(load(experiment.config, candidate.config), topology)
                yield estimate_of(candidate)
            except UserError as error:
                refused.setdefault(candidate.method, (candidate, error))

    estimates = [*estimates_of([each.tuned(options.steps, workers) for each in considered])]
    for candidate, error in refused.values():
        if not estimates:
            raise error
        warn(f"candidates such as {candidate} are left out: {error}")
    waiting = [e for e in estimates if e.mean_step_s > (1 + MAX_SLOWDOWN) * cluster.compute_s]
    for plain in waiting:
        forms = [plain, *estimates_of(quantized(plain.candidate))]
        chosen = mildest({n: e.discounted_step_s for n, e in enumerate(forms)}, STEPS_RESOLUTION)
        if chosen:
            estimates.append(forms[chosen])
        late = estimates_of(overlapped(plain.candidate))
        estimates += [e for e in late if e.discounted_step_s < forms[chosen].discounted_step_s]
    ranked = rank(estimates)
    result = Plan(cluster, size, options, ranked)
    if options.task is None:
        return result
    if target is None:
        return replace(result, best=config_of(base, ranked[0].candidate))
    return _with_search(result, base, target, options)


def _with_search(plan: Plan, base: dict[str, Any], target: Target, options: PlanOptions) -> Plan:
    """Return `plan` with the results of training its candidates on the config `base`."""
    found, run_steps = Search(base, target, options).fastest(plan.estimates)
    best = None
    if found[0].time_s is not None:
        best = override(config_of(base, found[0].candidate), {"optimizer.lr": found[0].lr})
    worker_steps = run_steps * plan.cluster.workers
    return replace(plan, best=best, target=target, found=found, worker_steps=worker_steps)


def _read_task(
    options: PlanOptions, workers: int
) -> tuple[dict[str, Any], Experiment, PlanOptions]:
    """Return the user's config, its experiment, and `options` completed by what both specify."""
    base = {"workers": workers, "task": {"name": options.task}, "dtype": options.dtype}
    base = override(base, options.changes)
    if not options.send_early:
        base = override(base, {"ray.send_early": False})
    has_length = base.get("steps") is not None or base.get("epochs") is not None
    if not has_length:
        base["steps"] = options.steps or options.max_steps
    known: dict[str, Any] = {}
    optimizer = base.get("optimizer") or {}
    if not isinstance(optimizer, dict):
        optimizer = {"name": optimizer}
    if "lr" in optimizer and "lr" not in options.model_fields_set:
        known["lr"] = [optimizer["lr"]]
    if "matrices" not in optimizer or "lr" in options.model_fields_set:
        base["optimizer"] = {"name": "sgd", **optimizer, "lr": known.get("lr", options.lr)[0]}
    experiment = build(load(config_of(base, Candidate("parallel_sgd"))))
    config = experiment.config
    if has_length:
        if options.steps not in (None, config.steps):
            message = f"is {options.steps}, but the config has {config.steps} steps; remove one"
            raise UserError(message, "--steps")
        known["steps"] = config.steps
    partition = config.task.partition
    is_skewed = partition is not None and partition.kind != "iid"
    if "data" not in options.model_fields_set and (is_skewed or experiment.task.shards is not None):
        known["data"] = "non_iid"
    if options.epochs:
        batch = workers * config.samples_per_step
        known["batch"] = options.batch or batch
        known["samples"] = options.samples or batch * (experiment.epoch_steps or 0)
        if not known["samples"]:
            raise UserError("is needed with --epochs for this task; set it", "--samples")
    for key in config.model_dump(include={*UNESTIMATED_KEYS}, exclude_defaults=True):
        warn(f"the estimates ignore {key}; only a search with --target simulates it")
    return base, experiment, options.model_copy(update=known)


def _suits_recipe(options: PlanOptions, experiment: Experiment | None) -> bool:
    """Return whether candidates may get `ddp_recipe`. Without a task, Adam is assumed."""
    # Given epochs are those of the plain methods, and a search might end within the warm-up.
    if options.epochs or options.target is not None:
        return False
    if experiment is None:
        return True
    config = load(experiment.config, Candidate("local_sgd", None, 2, ddp_recipe=True).config)
    try:
        _check_config(config, None)
    except UserError:
        return False
    return config.optimizer.name in ("adam", "adamw")


def _check_config(config: Config, topology: Topology | None) -> None:
    """Raise UserError if a run would refuse the method of `config`, without building its task."""
    algorithm = choose_algorithm(config)
    check_method(config, algorithm)
    refuse(config_errors(config, algorithm, topology))
    check_optimizers(config, algorithm, factories(config.optimizer))


def _plan_for_hosts(options: PlanOptions) -> HostPlan:
    hosts, parameters = options.hosts, options.parameters
    assert hosts is not None
    assert parameters is not None
    tokens = options.tokens or TOKENS_PER_PARAMETER * parameters
    steps = tokens / options.tokens_per_step
    if options.compute_ms is not None:
        compute_s = options.compute_ms * 1e-3
    else:  # 2 operations for each parameter and token in the forward pass, and 4 in the backward
        speed = hosts * options.gpus_per_host * options.gpu_tflops * 1e12 * options.utilization
        compute_s = 6 * parameters * options.tokens_per_step / speed
    latency_ms = LATENCY_MS if options.latency_ms is None else options.latency_ms
    network = {"latency_ms": latency_ms, "bandwidth_gbps": options.wan_gbps}
    cluster = Cluster(hosts, compute_s, network)
    candidates = candidates_for_hosts(options.method, options.period)
    considered = [each.tuned(steps, hosts) for each in candidates]
    ranked = rank_for_hosts([estimate_for_hosts(c, cluster, options, steps) for c in considered])
    buckets = [
        estimate_for_bucket(
            candidate,
            clock_of_hosts(cluster),
            parameters * bytes_of_number(sent_as(candidate, options.dtype)),
            steps,
            options.price_per_gb,
            parameters,
            bytes_of_number(options.dtype),
        )
        for candidate in for_buckets(considered)
    ]
    return HostPlan(options, cluster, parameters, tokens, steps, ranked, distinct(buckets))


def check(options: PlanOptions) -> None:
    """Raise UserError if options are missing or inconsistent."""
    is_for_hosts = options.hosts is not None
    for name, field in PlanOptions.model_fields.items():
        if getattr(options, name) == field.default or name in SHARED_OPTIONS:
            continue
        if is_for_hosts and name not in HostOptions.model_fields:
            option = next(iter(options.changes)) if name == "changes" else option_of(name)
            raise UserError("cannot be used with --hosts; remove one of them", option)
        if not is_for_hosts and name in HostOptions.model_fields:
            raise UserError("needs --hosts; add the number of machines", option_of(name))
    task, epochs, write, size = options.task, options.epochs, options.write, options.parameters
    size_of_model = "give the size of the model, such as --parameters 1.3e9"
    bandwidth = "give the bandwidth between the hosts, such as --wan-gbps 1"
    add_task = "needs a task to train; add --task digits, or your own"
    key = next(iter(options.changes), None)
    unknown = [method for method in epochs if method not in METHODS]
    needs_epoch = epochs and task is None
    rules = [
        (is_for_hosts and size is None, "--parameters", size_of_model),
        (is_for_hosts and options.wan_gbps is None, "--wan-gbps", bandwidth),
        (is_for_hosts and options.compute_ms == 0, "--compute-ms", "must be above 0 with --hosts"),
        (task is None and options.target is not None, "--target", add_task),
        (task is None and write is not None, "--write", add_task),
        (task is None and key is not None, "--task", f"{key} is a key of a task's config; add it"),
        (task is None and size is None, "--parameters", "give 25.5e6, for example, or a --task"),
        (task is not None and size is not None, "--parameters", "remove it: --task has a model"),
        (unknown, "--epochs", f"unknown method {unknown}; allowed: {', '.join(METHODS)}"),
        (needs_epoch and options.samples is None, "--samples", "is needed with --epochs; set it"),
        (needs_epoch and options.batch is None, "--batch", "is needed with --epochs; set it"),
        (write is not None and write.exists(), "--write", f"{write} exists; choose another name"),
        (not all(0 < lr < math.inf for lr in options.lr), "--lr", "must be positive"),
    ]
    for is_wrong, option, message in rules:
        if is_wrong:
            raise UserError(message, option)
    for key in options.changes:
        if instead := RESERVED_KEYS.get(key.partition(".")[0]):
            raise UserError(f"cannot be set here; use {instead}", key)
