"""Each synchronous method with the options at which it is simplest."""

from decentral.algorithms import PRESETS

# Every preset with options at which it has no momentum of its own, so that its limits are SGD's.
BARE = {
    "parallel_sgd": {},
    "local_sgd": {"period": 3},
    "post_local_sgd": {"period": 3, "start": 2},
    "qsr": {"base_period": 3, "alpha": 0.1},
    "hierarchical_sgd": {"period": 6, "group_period": 2, "groups": 2},
    "scaffold": {"period": 3},
    "proxskip": {"probability": 0.4},
    "fedprox": {"period": 3, "mu": 0.0},
    "slowmo": {"period": 3, "beta": 0.0, "alpha": 1.0},
    "diloco": {"period": 3, "lr": 1.0, "momentum": 0.0},
    "streaming_diloco": {
        "period": 3,
        "fragments": 1,
        "delay": 0,
        "keep": 0.0,
        "outer": {"name": "sgd", "lr": 1.0},
    },
    "isoloco": {"period": 3, "lr": 1.0, "momentum": 0.0},  # here without matrices
    "gossip_sgd": {},
    "gossip_pga": {"period": 3},
    "gossip_aga": {},
    "consensus_control": {},
    "gossip_cta": {},
    "gradient_tracking": {},
    "gt_pga": {"period": 3},
    "d2": {},
    "extra": {},
    "qg_dsgdm": {"beta": 0.0},
    "momentum_tracking": {"beta": 0.0},
    "gut": {"mu": 0.8},  # its correction has the mean 0
    "qg_gutm": {"beta": 0.0, "mu": 0.8},
    "dpa": {"steps": 100, "beta": 0.0, "a": 1.0, "a_last": 1.0},
    "dpa_1g": {"steps": 100, "beta": 0.0, "a": 1.0, "a_last": 1.0, "pause": 100},
    "decentlam": {"beta": 0.0},
    "sgp": {},
    "relay_sgd": {},
    "noloco": {"period": 1, "lr": 1.0, "momentum": 0.0},
    "gasloc": {"period": 1, "lr": 1.0, "momentum": 0.0},
    "choco_sgd": {"compression": {"name": "none"}, "consensus_step": 1.0},
}
# These follow no gradient, so what the contract says of gradients does not concern them: limits
# that are SGD, and the mean that moves by the mean gradient. See test_gradient_free.py.
GRADIENT_FREE = {"zo_sgd": {"directions": 2}, "cbo": {}}
# It always rounds, so it has no such limits: see test_outer_steps.py.
CODED = {"sparseloco": {"period": 3}}
ALL = BARE | CODED | GRADIENT_FREE


def bare(name):
    return PRESETS[name](**ALL[name])
