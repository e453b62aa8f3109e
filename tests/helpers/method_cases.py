"""A small run of each method. It imports nothing, so that it fits any commit of decentral."""

WORKERS = 4
CONFIG = {
    "workers": WORKERS,
    "steps": 16,
    "dtype": "float64",
    "task": {
        "name": "quadratic",
        "dim": 3,
        "samples_per_worker": 10,
        "curvature_spread": 0.5,
        "batch_size": 4,
    },
    "optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0.9},
    "lr_schedule": {"name": "step", "milestones": [7], "gamma": 0.5},
    "topology": {"name": "ring"},
    "network": {"compute_ms": 1},
    "record": {"every": 4},
}
PLAIN_SGD = {"optimizer": {"name": "sgd", "lr": 0.1}}  # for methods with a momentum of their own
PATH = {"topology": {"name": "path"}}
PUSH = {"topology": {"name": "star", "weights": "push"}}  # not regular, so that weights matter
MLP = {"name": "digits", "model": {"name": "mlp", "hidden": [6, 6]}, "batch_size": 4}
# The options of each method, and what else differs from CONFIG.
METHODS = {
    "parallel_sgd": ({}, {}),
    "local_sgd": ({"period": 5}, {}),
    "post_local_sgd": ({"period": 4}, {}),
    "qsr": ({"base_period": 2, "alpha": 0.2}, {}),
    "hierarchical_sgd": ({"period": 8, "group_period": 2, "groups": 2}, {}),
    "scaffold": ({"period": 5}, PLAIN_SGD),
    "proxskip": ({"probability": 0.3}, PLAIN_SGD),
    "fedprox": ({"period": 5, "mu": 0.5}, {}),
    "slowmo": ({"period": 5}, {}),
    "diloco": ({"period": 5}, {}),
    "streaming_diloco": (
        {"period": 6, "fragments": 2, "delay": 2, "wire": {"name": "int8"}},
        {},
    ),
    "sparseloco": ({"period": 4, "density": 0.4, "clip_changes": 1.0}, {}),
    "isoloco": ({"period": 5}, {"task": MLP}),
    "gossip_sgd": ({"wire": {"name": "int8"}, "gossip_period": 2}, {}),
    "gossip_pga": (
        {"period": 5, "clip_changes": 1.0},
        {"topology": {"name": "one_peer_exponential"}},
    ),
    "gossip_aga": ({"initial_period": 2, "warmup": 6}, {}),
    "consensus_control": ({"fraction": 0.05, "every": 3}, {}),
    "gossip_cta": ({}, {}),
    "gradient_tracking": ({}, {}),
    "gt_pga": ({"period": 5}, {}),
    "d2": ({}, PATH),
    "extra": ({}, {}),
    "qg_dsgdm": ({}, PLAIN_SGD),
    "momentum_tracking": ({}, PLAIN_SGD),
    "gut": ({}, PLAIN_SGD),
    "qg_gutm": ({}, PLAIN_SGD),
    "dpa": ({"steps": 16, "a": 0.5}, PLAIN_SGD),
    "dpa_1g": ({"steps": 16, "a": 0.5, "pause": 3}, PLAIN_SGD),
    "decentlam": ({}, PLAIN_SGD),
    "sgp": ({}, PUSH),
    "relay_sgd": ({}, PATH),
    "noloco": ({"period": 3}, {}),
    "gasloc": (
        {"period": 6, "fragments": 2, "delay": 2, "wire": {"name": "int8"}},
        {"topology": {"name": "random_matchings"}},
    ),
    "choco_sgd": (
        {"compression": {"name": "random_k", "fraction": 0.4}, "consensus_step": 0.4},
        {},
    ),
    "zo_sgd": ({"directions": 3, "mu": 0.01}, {}),
    "cbo": ({"neighbours": True}, PLAIN_SGD),
}
FAULTS = {
    "lost exchanges": {
        "algorithm": {"name": "gradient_tracking", "gossip_period": 2},
        "topology": {"name": "random_matchings"},
        "faults": [{"kind": "lose", "probability": 0.3, "of": "exchanges"}],
    },
    "lost messages": {
        "algorithm": {"name": "sgp"},
        "faults": [{"kind": "lose", "probability": 0.3, "of": "messages"}],
        **PUSH,
    },
}
OPTIMIZERS = {
    "muon": {
        "algorithm": {"name": "gossip_pga", "period": 5},
        "task": MLP,
        "optimizer": {
            "matrices": {"name": "muon", "lr": 0.02},
            "others": {"name": "adamw", "lr": 0.003},
        },
    },
    "lamb with bits": {
        "algorithm": {"name": "gossip_pga", "period": 5, "bits": 4},
        "task": MLP,
        "optimizer": {"name": "lamb", "lr": 0.02, "weight_decay_exclude": "norms_and_biases"},
        "lr_schedule": {"name": "one_cycle"},
    },
    "unequal pace with shampoo and adafactor": {
        "algorithm": {"name": "local_sgd", "period": 5},
        "task": MLP,
        "optimizer": {
            "matrices": {"name": "tests.helpers.own_optimizers:Shampoo", "lr": 0.01},
            "others": {"name": "adafactor", "lr": 0.01},
        },
        "faults": [{"kind": "slow", "worker": 1, "factor": 2.5}],
        "pace": "by_speed",
    },
    "all that changes a gradient or its step": {
        "algorithm": {"name": "gossip_pga", "period": 5},
        "task": MLP,
        "optimizer": {
            "name": "adamw",
            "lr": 0.01,
            "weight_decay": 0.1,
            "weight_decay_exclude": "norms_and_biases",
        },
        "lr_schedule": {"name": "linear_to_zero", "warmup": 5},
        "gradient": {"clip_norm": 0.5, "accumulate": 2},
        "scale_lr": {"rule": "sqrt", "reference_batch": 8},
    },
    "unequal pace": {
        "algorithm": {"name": "local_sgd", "period": 5},
        "optimizer": {"name": "adamw", "lr": 0.01},
        "faults": [{"kind": "slow", "worker": 1, "factor": 2.5}],
        "pace": "by_speed",
    },
    "unequal pace with muon": {
        "algorithm": {"name": "streaming_diloco", "period": 6, "fragments": 3, "delay": 2},
        "task": MLP,
        "optimizer": {
            "matrices": {"name": "muon", "lr": 0.02},
            "others": {"name": "adamw", "lr": 0.003},
        },
        "faults": [{"kind": "slow", "worker": 1, "factor": 2.5}],
        "pace": "by_speed",
    },
    "outer adamw": {
        "algorithm": {
            "name": "streaming_diloco",
            "period": 4,
            "fragments": 2,
            "delay": 1,
            "outer": {"name": "adamw", "lr": 0.01},
        },
    },
}
OWN_MODELS = {
    "own layers": {
        "algorithm": {"name": "gossip_cta"},
        "task": {"name": "tests.helpers.own_layers:task", "batch_size": 6},
    },
    "own layers in a module for each worker": {
        "algorithm": {"name": "gossip_pga", "period": 5, "wire": {"name": "int8"}},
        "task": {"name": "tests.helpers.own_layers:task", "stacks": False, "batch_size": 6},
        "optimizer": {"name": "sgd", "lr": 0.01},
    },
}
ASYNCHRONOUS = ("ad_psgd", "a2cid2")  # the machine decides who meets when: test_asynchronous.py


CASES = {
    name: CONFIG | changes | {"algorithm": {"name": name, **options}}
    for name, (options, changes) in METHODS.items()
} | {name: CONFIG | changes for name, changes in (FAULTS | OPTIMIZERS | OWN_MODELS).items()}

# No size divides another: workers, steps, periods, layers, and the workers' numbers of samples.
IRREGULAR_SHAPES = {
    "workers": 5,
    "steps": 17,
    "task": {
        "name": "digits",
        "model": {"name": "mlp", "hidden": [7, 3]},
        "batch_size": 3,
        "partition": {"kind": "dirichlet", "alpha": 0.3},
    },
    "record": {"every": 3, "evaluate_every": 6},
}
SPLIT_THE_MODEL = ("streaming_diloco", "sparseloco", "isoloco", "gasloc", "choco_sgd", "gossip_sgd")
SPLIT_THE_WORKERS = ("hierarchical_sgd", "gossip_pga", "sgp", "relay_sgd", "noloco")
IRREGULAR = {
    f"{name}, irregular": CASES[name] | IRREGULAR_SHAPES
    for name in (*SPLIT_THE_MODEL, *SPLIT_THE_WORKERS)
}
QUANTIZED = CASES["parallel_sgd"] | {"algorithm": {"name": "parallel_sgd", "bits": 2}}
IRREGULAR["parallel_sgd with 2 bits"] = QUANTIZED | IRREGULAR_SHAPES
# Workers with different numbers of samples, and a model with buffers. The last round is cut short.
UNEQUAL = IRREGULAR_SHAPES | {
    "task": {"name": "tests.helpers.small_models:unequal_shards", "batch_size": 3}
}
ADAM = {"optimizer": {"name": "adam", "lr": 0.01}}
WEIGHTED = {
    f"{name} by samples": CASES[name] | UNEQUAL | {"weighting": "samples"}
    for name in ("parallel_sgd", "hierarchical_sgd", "scaffold", "streaming_diloco", "gossip_sgd")
} | {
    "full batches": CASES["gradient_tracking"]
    | UNEQUAL
    | {
        "task": {"name": "tests.helpers.small_models:unequal_shards", "sampling": "full"},
        "weighting": "samples",
    },
    "scaffold with drawn workers": CASES["scaffold"]
    | UNEQUAL
    | {"algorithm": {"name": "scaffold", "period": 5, "server_lr": 0.8}}
    | {"weighting": "samples", "participation": 0.6},
    "parallel_sgd with 2 bits by samples": QUANTIZED | UNEQUAL | {"weighting": "samples"},
    "drawn workers": CASES["fedprox"] | UNEQUAL | {"weighting": "samples", "participation": 0.6},
    "drawn workers with dampening": CASES["local_sgd"]
    | {"participation": 0.4}
    | {"optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.5, "dampening": 0.3}},
    "one drawn worker": CASES["diloco"] | UNEQUAL | ADAM | {"participation": 0.1},
}
# The options `bits` and `overlap`.
BOTH = {"bits": 2, "overlap": True}
SENDING = {
    f"{name} with {', '.join([*options])}": CASES[name]
    | IRREGULAR_SHAPES
    | {"algorithm": CASES[name]["algorithm"] | {"clip_changes": None} | options}
    | changes
    for name, options, changes in (
        ("gossip_pga", BOTH, {"faults": [{"kind": "lose", "probability": 0.2}]}),
        ("gossip_pga", {"bits": 1, "clip_changes": 1.0}, {}),
        ("gossip_pga", {"overlap": True}, UNEQUAL),
        ("gossip_aga", BOTH, {}),
        ("gossip_sgd", {"overlap": True}, {}),
        ("choco_sgd", {"overlap": True}, {}),
        ("local_sgd", BOTH, UNEQUAL | {"weighting": "samples"}),
        ("post_local_sgd", BOTH, {}),
        ("hierarchical_sgd", BOTH, {}),
        ("diloco", {"bits": 4}, {}),
    )
}
