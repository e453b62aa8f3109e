"""Draws valid configs from the package's tables and signatures, for property tests.

A new entry of a table, a new option with a default, and a new key with a fixed set of values are
drawn without a change here. A new required option needs a row in VALUES.
"""

import inspect
import random
from contextlib import suppress
from typing import Literal, get_args, get_origin

import torch
from pydantic import BaseModel
from torch import nn

import decentral
from decentral.algorithms import PRESETS, SCHEDULES, selection, typical
from decentral.algorithms.outer import OUTER
from decentral.config.faults import Fault
from decentral.config.reading import load, override
from decentral.engines.clock.jitter import JITTERS
from decentral.engines.experiment import build
from decentral.network.codecs.compression import COMPRESSORS
from decentral.tasks import PARTITIONS
from decentral.topology import GENERATORS
from decentral.topology.weights import WEIGHTS
from decentral.training.optim.lr_schedules import LR_SCHEDULES
from decentral.training.optim.optimizers import OPTIMIZERS
from tests.helpers.own_optimizers import OldStyle, Shampoo

STEPS = 24
METHODS = [*PRESETS, *["gossip_pga"] * 10, *["local_sgd"] * 6, *["diloco"] * 3]
FAULTS = {get_args(f.model_fields["kind"].annotation)[0]: f for f in get_args(get_args(Fault)[0])}
# By the name of an option or a key: its table, or its values.
TABLES = {
    "schedule": SCHEDULES,
    "outer": OUTER,
    "wire": COMPRESSORS,
    "compression": COMPRESSORS,
    "topology": GENERATORS,
    "optimizer": OPTIMIZERS | {f"{k.__module__}:{k.__name__}": k for k in (OldStyle, Shampoo)},
    "lr_schedule": LR_SCHEDULES,
    "partition": PARTITIONS,
    "jitter": JITTERS,
    "faults": FAULTS,
}
VALUES = {
    **dict.fromkeys(["period", "every", "T_0", "step_size"], (1, 2, 4, 6, 7)),
    **dict.fromkeys(["group_period", "groups", "base_period", "fragments", "delay"], (1, 2, 3)),
    **dict.fromkeys(["gossip_period", "accumulate", "workers_per_node", "quorum"], (2, 3)),
    **dict.fromkeys(["steps", "T_max", "total_iters", "total_steps"], (STEPS, 3)),
    **dict.fromkeys(["probability", "fraction", "participation", "tolerance"], (0.3, 0.6)),
    **dict.fromkeys(["alpha", "sigma", "gamma", "momentum", "consensus_step", "return"], (0.5,)),
    **dict.fromkeys(["clip_norm", "validation", "leave", "overhead", "weight_decay"], (0.05,)),
    **dict.fromkeys(["factor", "slowdown", "tail", "clip_changes", "codec_ms"], (1.5, 3.0)),
    **dict.fromkeys(["batch_size", "max_accumulate", "step", "start", "warmup"], (5, 9, 14)),
    **dict.fromkeys(["lr", "base_lr", "max_lr", "bandwidth_gbps"], (0.002, 0.01)),
    "ddp_warmup": (0, 1, 5, 9, 0.25),
    "evaluate_every": (1, 4, 7, "epoch"),
    "epochs": (2, 3.5),
    "steps_per_epoch": (5,),
    "metric_for_best_model": ("loss", "accuracy"),
    "seed": (1, 2),
    "worker": (0, 1),
    "link": ([0, 1],),
    "milestones": ([9],),
    "latency_ms": (0, 5, 60),
    "reference_batch": (100,),
    "weights": (*WEIGHTS,),
}
# Keys that are valid only together, or that no signature shows.
TOGETHER = (
    ("record", {"evaluate_every": "epoch", "metric_for_best_model": "loss"}),
    ("optimizer.param_groups", [{"params": "*.bias", "lr": 0.003}]),
    ("optimizer.param_groups", [{"params": "*.weight", "weight_decay": 0.1}]),
    ("lr_schedule", {"name": "cosine", "warmup_ratio": 0.2}),
)
GIVEN = ("n", "params", "optimizer", "labels", "workers", "seed", "kind")  # not by the user
NOT_DRAWN = ("steps", "engine", "sim", "ray", "checkpoint", "diagnostics", "format", "maximize")
NOT_DRAWN += ("differentiable", "capturable", "fused", "last_epoch", "on_not_finite")


def tiny(workers, seed, layer: Literal["none", "batch_norm", "dropout", "frozen", "base"] = "none"):
    """Four classes, and an MLP with 844 parameters."""
    torch.manual_seed(seed)
    x = torch.randn(464, 16)
    y = (x @ torch.randn(16, 4)).argmax(1)
    extra = {"batch_norm": [nn.BatchNorm1d(20)], "dropout": [nn.Dropout(0.2)]}.get(layer, [])
    layers = nn.Linear(16, 20, bias=layer != "batch_norm"), *extra, nn.Tanh(), nn.Linear(20, 20)
    model = nn.Sequential(*layers, nn.Tanh(), nn.Linear(20, 4))
    model[0].requires_grad_(layer not in ("frozen", "base"))
    model[0].to(torch.bfloat16 if layer == "base" else torch.float32)
    return decentral.Task(
        model, nn.functional.cross_entropy, (x[:400], y[:400]), (x[400:], y[400:])
    )


def parts_of(annotation):
    yield annotation
    for inner in get_args(annotation):
        yield from parts_of(inner)


def parameters_of(make):
    """Yield the name, the annotation and the default of each option. `...` means required."""
    if inspect.isclass(make) and issubclass(make, BaseModel):
        for name, field in make.model_fields.items():
            yield name, field.annotation, ... if field.is_required() else field.default
    else:
        for name, each in inspect.signature(make).parameters.items():
            yield name, each.annotation, ... if each.default is each.empty else each.default


def value(rng, name, annotation=None, default=None):
    """Draw a value for an option, or return None if its values are unknown."""
    if name in TABLES:
        chosen = rng.choice([*TABLES[name]])
        key = "kind" if name in ("partition", "jitter", "faults") else "name"
        return {key: chosen} | options(
            rng, TABLES[name][chosen], always=name == "optimizer" and "lr"
        )
    if name == "ddp_recipe":  # false is the same as the default
        return True
    for part in parts_of(annotation):
        if (get_origin(part) is Literal and get_args(part) != (default,)) or part is bool:
            return rng.choice([v for v in get_args(part) or (True, not default) if v != default])
        if inspect.isclass(part) and issubclass(part, BaseModel):
            return options(rng, part)
    if name in VALUES:
        return rng.choice(VALUES[name])
    return type(default)(default / 2) if type(default) in (int, float) else None


def options(rng, make, always=None):
    """Draw the required options of `make`, and some of the others."""
    drawn = {
        name: value(rng, name, annotation, default)
        for name, annotation, default in parameters_of(make)
        if name not in GIVEN and not (name == "steps" and make in LR_SCHEDULES.values())
        if default is ...
        or name in (always, "total_steps")
        or (name not in NOT_DRAWN and rng.random() < 0.2)
    }
    return {name: each for name, each in drawn.items() if each is not None}


def keys(rng, make, prefix="", share=0.25):
    """Yield some dotted keys of the section or function `make`, each with a value."""
    for name, annotation, default in parameters_of(make):
        if name in NOT_DRAWN or name in ("workers", "algorithm", "faults", "ema"):
            continue
        if isinstance(default, BaseModel) or name == "task":
            yield from keys(rng, annotation, f"{name}.")
        elif rng.random() < (0.7 if name in (*TABLES, "period") else share):
            yield prefix + name, value(rng, name, annotation, default)


def draw(seed, workers=(1, 2, 3, 4, 4, 5, 7, 8), methods=METHODS, required=()):
    """Return a valid config. Each drawn key is added unless decentral refuses it.

    The method's options in `required` are drawn first, so keys that conflict with them are refused.
    """
    rng = random.Random(seed)
    name = rng.choice(methods)
    config = {
        "workers": max(workers),
        "steps": STEPS,
        "task": {"name": f"{__name__}:tiny"},
        "optimizer": {"name": "sgd", "lr": 0.05},
        "algorithm": {"name": name, **typical(PRESETS[name])},
        "topology": {"name": "path", "weights": "lazy"},  # all methods take it
        "network": {"compute_ms": 10, "bandwidth_gbps": 0.001},
    }
    for option, annotation, default in (
        *parameters_of(selection._shared),
        *parameters_of(PRESETS[name]),
    ):
        if option in required:
            config["algorithm"][option] = value(rng, option, annotation, default)
    changes = [
        *keys(rng, PRESETS[name], "algorithm.", 0.5),
        *keys(rng, selection._shared, "algorithm.", 0.45),
        *(
            (f"algorithm.{part}", value(rng, part))
            for part in selection.PARTS
            if rng.random() < 0.2
        ),
        *keys(rng, decentral.Config),
        *keys(rng, tiny, "task.", 0.5),
        ("topology.weights", rng.choice(["metropolis", value(rng, "weights")])),
        *(("faults", [value(rng, "faults") for _ in range(count)]) for count in (1, 1, 2, 2)),
    ]
    changes += [change for change in TOGETHER if rng.random() < 0.25]
    changes = [(key, drawn) for key, drawn in changes if drawn not in (None, "stop")]
    rng.shuffle(changes)
    changes[:0] = ("workers", rng.choice(workers)), ("topology", None)
    changes.append(("ema", rng.choice([None, 0.7, {"decay": 0.9, "warmup": True}])))
    for key, drawn in changes:
        with suppress(decentral.UserError):
            if 4 <= build(load(config, {key: drawn})).config.steps <= 2 * STEPS:
                config = override(config, {key: drawn})
    if config.get("epochs") and (schedule := load(config).lr_schedule):
        config = override(
            config, {"lr_schedule.interval": schedule.options.get("interval", "step")}
        )
    return config
