"""Names from papers for methods that have another name here, for errors and docs/methods.md."""

import re
from typing import NamedTuple

from decentral.errors import UserError


class OtherName(NamedTuple):
    """The translation of a method's names in papers into config keys.

    Attributes:
        names: The names in papers.
        keys: The `key=value` settings that select the method.
        note: A remark on differences from the paper.
    """

    names: tuple[str, ...]
    keys: tuple[str, ...]
    note: str = ""


_LOCAL = "algorithm.name=local_sgd", "algorithm.period=8"
_FEDAVG = (
    "algorithm.name=local_sgd",
    "algorithm.local_epochs=5",
    "weighting=samples",
    "participation=0.1",
)
OTHER_NAMES = (
    OtherName(
        ("fedavg",),
        _FEDAVG,
        "The paper uses plain SGD. With another optimizer, workers keep its state between rounds.",
    ),
    OtherName(("fedavgm",), (*_FEDAVG, "algorithm.outer={name: sgd, lr: 1.0, momentum: 0.9}")),
    OtherName(
        ("fedadam", "fedopt"),
        (*_FEDAVG, "algorithm.outer={name: adam, lr: 0.01, eps: 0.001}"),
        "torch's Adam corrects the bias of its moments.",
    ),
    OtherName(("local_gd",), (*_LOCAL, "task.sampling=full", "task.batch_size=null")),
    OtherName(("scaffnew",), ("algorithm.name=proxskip", "algorithm.probability=0.1")),
    OtherName(("minibatch_sgd", "fedsgd", "ddp", "all_reduce"), ("algorithm.name=parallel_sgd",)),
    OtherName(
        ("dgd", "d_psgd", "cta"),
        ("algorithm.name=gossip_cta",),
        "It averages before the local step; gossip_sgd averages after it.",
    ),
    OtherName(
        ("dsgd", "decentralized_sgd", "diffusion", "atc"),
        ("algorithm.name=gossip_sgd",),
        "It averages after the local step; gossip_cta averages before it.",
    ),
    OtherName(
        ("exact_diffusion", "nids"),
        ("algorithm.name=d2", "topology.weights=lazy"),
        "These mix with (I + W) / 2.",
    ),
    OtherName(
        ("diging", "dsgt", "gt"),
        ("algorithm.name=gradient_tracking",),
        "It has x <- W (x - gamma y), where DIGing has x <- W x - gamma y.",
    ),
    OtherName(("push_sum",), ("algorithm.name=sgp",)),
)


def refuse_other_name(name: str, key: str) -> None:
    """Raise UserError if `name` is a paper's name for a method that has another name here.

    The error is reported for the config key `key`, and lists the settings to use instead. Case,
    hyphens, underscores and spaces are ignored, so `D-PSGD` matches.
    """
    for other in OTHER_NAMES:
        if _normalize(name) in map(_normalize, other.names):
            keys = " ".join(f"'{word}'" if " " in word else word for word in other.keys)
            message = f"{name} has another name here; in a config, write {keys}"
            raise UserError(f"{message}. {other.note}" if other.note else message, key)


def _normalize(name: str) -> str:
    return re.sub(r"[-_ ]", "", name.lower())
