"""Builds the method and the topology that a config names."""

import copy
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any, get_args

from decentral import topology as topologies
from decentral.algorithms import PRESETS, SCHEDULES, Algorithm, Averaging
from decentral.algorithms.other_names import refuse_other_name
from decentral.algorithms.outer import OUTER, choose_outer
from decentral.algorithms.outer_advice import method_defaults
from decentral.algorithms.stability import require_stable
from decentral.config.choices import Choices
from decentral.config.objects import ObjectName
from decentral.config.options import UnknownOption, bind, call_chosen
from decentral.config.schema import Config, TopologyConfig
from decentral.config.user_code import call_named, import_function
from decentral.core.rule import Requirement, StepRule
from decentral.errors import UserError
from decentral.network.codecs.compression import COMPRESSORS, WIRE
from decentral.network.codecs.quantization import BFLOAT16_BITS, MessageBits
from decentral.topology import Topology
from decentral.training.asynchronous import AsynchronousRule
from decentral.training.optim.optimizers import OPTIMIZERS
from decentral.utils.numbers import AtLeastOne, PositiveInt
from decentral.utils.signatures import signature

PARTS: dict[str, Callable[[Any, str], Any]] = {
    "schedule": lambda chosen, key: call_chosen(SCHEDULES, chosen, key, "schedule"),
    "outer": choose_outer,
    "wire": lambda chosen, key: call_chosen(WIRE, chosen, key, "wire"),
}
"""The parts of a method that a config can replace, each with the function that builds it. A preset
that has an option of the same name builds that part itself."""


def choose_algorithm(config: Config | Choices) -> Algorithm:
    """Build the training method that `config` selects.

    The options `schedule`, `outer` and `wire` replace the method's default components. Their
    compatibility is checked separately, by `method_errors` in validation.py.
    """
    chosen = config.algorithm
    options = chosen.options | outer_defaults(config, config.workers)
    if isinstance(config, Config) and config.local_epochs is not None:
        del options["local_epochs"]  # the period has their steps
    accepted = signature(PRESETS[chosen.name]).parameters if chosen.name in PRESETS else ()
    parts = {part: options.pop(part) for part in PARTS if part in options and part not in accepted}
    if "schedule" in parts and chosen.name in SCHEDULED_BY_PERIOD:
        options.setdefault("period", 1)  # for the schedule that is replaced
    shared = {name: options.pop(name) for name in SHARED if name in options}
    if "bits" in options and (codec := CODEC_OPTIONS.get(chosen.name)):
        if codec in options:
            raise UserError(f"replaces {codec}; remove one of the two", "algorithm.bits")
        bits = bind(_shared, {"bits": options.pop("bits")}, "algorithm")["bits"]
        is_quantized = bits != BFLOAT16_BITS
        options[codec] = {"name": "rotated", "bits": bits} if is_quantized else {"name": "bfloat16"}
    given = [
        name for name in SENDING if name in options and name not in _options(chosen.name, PRESETS)
    ]
    shared |= {name: options.pop(name) for name in given}
    algorithm = _preset(chosen.name, options)
    built = {part: PARTS[part](choice, f"algorithm.{part}") for part, choice in parts.items()}
    algorithm = replace(algorithm, name=chosen.name, **built, **bind(_shared, shared, "algorithm"))
    algorithm.schedule.seed = config.seed
    return algorithm


def outer_defaults(config: Config | Choices, workers: int) -> dict[str, Any]:
    """Return the settings of outer steps that `config` omits, for a run of `workers`."""
    steps = None
    if isinstance(config, Config):
        steps = config.steps
        if config.over is not None:  # like real sites, which do not know their number
            workers = 1
    return method_defaults(config.algorithm.name, config.algorithm.options, steps, workers)


def choose_topology(config: Config | Choices, algorithm: Algorithm) -> Topology | None:
    """Build the topology that `config` selects, or return None if it selects none.

    Raises:
        UserError: If the topology does not exist, or `algorithm` cannot use it.
    """
    chosen = config.topology
    if chosen is None:
        return None
    if "n" in chosen.options:
        raise UserError(
            "is not an option, because a topology has one node for each worker; got"
            f" {chosen.options['n']}. Remove it, and set the number of workers instead",
            "topology.n",
        )
    topology = topologies.build(
        config.workers, chosen.name, chosen.file, chosen.weights, **chosen.options
    )
    check_topology(topology, algorithm)
    return topology


def topology_of_members(
    config: Config | Choices, topology: Topology | None, algorithm: Algorithm
) -> Callable[[Sequence[int]], Topology | None]:
    """Return a function that maps the sorted ids of the present workers to their topology.

    `topology` is the topology of all workers. Row r of a result belongs to the r-th present worker.
    """
    if topology is None:
        return lambda members: None
    chosen = config.topology
    generate = None
    if (
        chosen is not None
        and (name := chosen.name) is not None  # it is not from a file
        and (not isinstance(name, ObjectName) or callable(name.object))  # nor a graph object
    ):
        weights, options = chosen.weights, chosen.options
        generate = lru_cache(lambda n: topologies.build(n, name, None, weights, **options))

    @lru_cache(maxsize=1000)
    def repaired(members: tuple[int, ...]) -> Topology:
        smaller = topologies.repair(topology, members, generate)
        check_topology(smaller, algorithm)
        return smaller

    return lambda members: topology if len(members) == topology.n else repaired(tuple(members))


def check_topology(topology: Topology, algorithm: Algorithm) -> None:
    """Raise UserError if the method cannot use the topology or its weights."""
    rule = algorithm.rule
    if algorithm.needs_topology:
        assert rule.requires is not None, "declared by every rule that neighbours average with"
        topologies.require(topology, rule.requires, algorithm.name)
        if rule.mixing_momentum is not None:
            topologies.require_damped(topology, *rule.mixing_momentum, algorithm.name)
        if rule.remembers_averages and isinstance(rule, StepRule):
            require_stable(rule, topology, algorithm.name)


def check_unset(config: Config | Choices, algorithm: Mapping[str, Any], topology: Any) -> None:
    """Raise UnknownOption if the user has set a misspelt option to None.

    Validation misses such options, because `config` drops None values. They are looked up in
    `algorithm` and `topology`, the user's original arguments. An option that belongs to another
    method or topology may be None, so that one call can serve several methods.
    """
    common_keys = "name", *SHARED, *SENDING, *PARTS
    _check_unset(algorithm, "algorithm", config.algorithm.name, PRESETS, common_keys)
    parts = {**SCHEDULES, **OPTIMIZERS, **OUTER, **COMPRESSORS}
    for key, part in algorithm.items():
        if isinstance(part, Mapping) and key in (*PARTS, "compression"):
            _check_unset(part, f"algorithm.{key}", str(part.get("name")), parts, ("name",))
    if isinstance(topology, Mapping) and config.topology is not None:
        name = config.topology.name or "a graph file"
        common_keys = [*TopologyConfig.model_fields]
        _check_unset(topology, "topology", name, topologies.GENERATORS, common_keys)


def _check_unset(
    options: Mapping[str, Any],
    key: str,
    name: str,
    table: Mapping[str, Callable[..., Any]],
    common_keys: Sequence[str],
) -> None:
    """Raise UnknownOption if an option is set to None and no known factory accepts it.

    `table` holds the built-in factories for the config `key`, and `name` is the selected factory.
    `common_keys` are valid for every factory.
    """
    for option in [option for option, value in options.items() if value is None]:
        known = [*common_keys, *_options(name, table, key)]
        of_others = (signature(make).parameters for make in table.values())
        if option not in known and not any(option in names for names in of_others):
            raise UnknownOption(name, option, known, f"{key}.{option}")


def _options(name: str, table: Mapping[str, Any], key: str = "algorithm") -> list[str]:
    """Return the parameters of the function that `name` selects, from `table` or a user's code."""
    factory = name.object if isinstance(name, ObjectName) else table.get(name)
    if factory is None and ":" in name:
        factory = import_function(name, f"{key}.name")
    return [*signature(factory).parameters] if callable(factory) else []


def _shared(
    gossip_period: PositiveInt = 1,
    clip_changes: AtLeastOne | None = None,
    bits: MessageBits | None = None,
    overlap: bool | None = None,
) -> None:
    """Do nothing. The signature declares the options that methods share, for validation."""


SENDING = "bits", "overlap"  # shared, unless a method has such an option itself
# These methods require a `period`, and use it only for their schedule.
SCHEDULED_BY_PERIOD = (
    "local_sgd",
    "post_local_sgd",
    "scaffold",
    "fedprox",
    "slowmo",
    "gossip_pga",
    "gt_pga",
)
CODEC_OPTIONS = {"choco_sgd": "compression", "streaming_diloco": "wire"}  # which `bits` sets
SHARED = tuple(name for name in signature(_shared).parameters if name not in SENDING)


def _preset(name: str, options: dict[str, Any]) -> Algorithm:
    """Build the method `name` from PRESETS or from user code, and validate its step rule."""
    key = "algorithm.name"
    common_keys = "name", *SHARED, *PARTS, *SENDING
    refuse_other_name(name, key)
    # A copy, because schedules have a state, and an object may be used for several runs.
    built = copy.deepcopy(call_named(PRESETS, name, options, "algorithm", common_keys))
    if not isinstance(built, Algorithm | StepRule | AsynchronousRule):
        raise UserError(
            f"{name} must be or return a decentral.algorithms.Algorithm or a step rule; got"
            f" {built!r:.80}",
            key,
        )
    algorithm = built if isinstance(built, Algorithm) else _method_of(built)
    rule = algorithm.rule
    unmet = None
    if not isinstance(rule, StepRule | AsynchronousRule):
        unmet = f"be a subclass of decentral.algorithms.StepRule; got {type(rule).__name__}"
    elif isinstance(rule, StepRule) and type(rule).step is StepRule.step:
        unmet = "define step(self, replica)"
    elif not hasattr(rule, "requires") or (
        algorithm.needs_topology and rule.requires not in get_args(Requirement)
    ):
        allowed = " or ".join(map(repr, get_args(Requirement)))
        unmet = f"set requires to {allowed}; got {getattr(rule, 'requires', 'nothing')!r}"
    if unmet is not None:
        raise UserError(f"the step rule of {name} must {unmet}", key)
    return algorithm


def _method_of(rule: StepRule | AsynchronousRule) -> Algorithm:
    has_neighbours = getattr(rule, "requires", "not set") is not None
    between = Averaging.NEIGHBOURS if has_neighbours else Averaging.NOBODY
    return Algorithm(rule, between)
