"""Translates the `module:name` of a part of decentral in a stored config to today's module."""

import re
from collections.abc import Mapping
from typing import Any

# Releases up to 0.14 stored these paths for a class or function that a script passed as an object.
STORED = {
    "decentral.algorithms.adapt_then_combine": "decentral.algorithms.rules.adapt_then_combine",
    "decentral.clock": "decentral.engines.clock",
    "decentral.codecs": "decentral.network.codecs",
    "decentral.optim": "decentral.training.optim",
}
# These paths are only in the configs of the first releases.
OLDER = {
    "decentral.algorithms.compression": "decentral.network.codecs.compression",
    "decentral.training.lr_schedules": "decentral.training.optim.lr_schedules",
    "decentral.training.optimizers": "decentral.training.optim.optimizers",
}
# The modules under which the classes of the core are stored and hashed.
BEFORE_THE_CORE = {
    "decentral.core.adapt_then_combine": "decentral.algorithms.rules.adapt_then_combine",
    "decentral.core.comm": "decentral.network.comm",
    "decentral.core.rule": "decentral.training.rule",
    "decentral.core.schedules": "decentral.algorithms.schedules",
    "decentral.core.topology": "decentral.topology.core",
}
# The Dirichlet split of the first release, which releases up to 0.14 kept for its runs.
FIRST_DIRICHLET = "dirichlet_5bfc166"


def with_current_paths(stored: Any) -> Any:
    """Return a copy of a `stored` config, or of a value in it, with today's paths."""
    if isinstance(stored, dict):
        return {key: with_current_paths(value) for key, value in stored.items()}
    if isinstance(stored, list):
        return [with_current_paths(item) for item in stored]
    if not isinstance(stored, str):
        return stored
    return "dirichlet" if stored == FIRST_DIRICHLET else _translate(stored, STORED | OLDER)


def with_earlier_paths(text: str) -> str:
    """Return `text` with the paths from which releases up to 0.14 computed their hashes."""
    return _translate(text, {current: earlier for earlier, current in STORED.items()})


def _translate(text: str, modules: Mapping[str, str]) -> str:
    for old, new in modules.items():
        if old in text:
            text = re.sub(rf"(?<![\w./]){re.escape(old)}(?=(\.\w+)*:)", new, text)
    return text
