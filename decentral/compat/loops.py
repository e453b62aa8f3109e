"""Reads what loops with `wrap` have saved with earlier releases.

`decentral.save` wrote format 1 in release 0.1, and format 3 from 0.2 on. wrapper/saving/folder.py
lists the differences, and `decentral.load` reads all formats directly. Only the state_dict of a
wrapped optimizer needs a conversion: the commit 5bfc166 kept the method's state under the key
"decentral", and later releases keep it in the states of the parameters.
"""

import math
from collections.abc import Sequence
from itertools import chain
from pathlib import Path
from typing import Any

import torch

from decentral.compat.checkpoints import schedule_state
from decentral.compat.workers import method_state, with_recipe_pairs

State = dict[str, Any]


def replaced(path: Path) -> Path:
    """Return the backup path that `decentral.save` of release 0.1.0 used when overwriting `path`.

    The previous checkpoint is still at the backup path if the process was killed during the save.
    """
    return path.with_name(f".{path.name}.old")


def optimizer_state(state: State, groups: Sequence[State], model: Any, replica: Any) -> State:
    """Convert an old state_dict of a wrapped optimizer to the current per-parameter layout.

    `model` is the `UserModel`, which must already have loaded its weights.
    """
    if "decentral" not in state:
        return with_recipe_pairs(state)
    saved = state["decentral"]
    schedule = schedule_state(saved["schedule"])
    step, loss = saved["averaged"] or (-2, math.nan)
    numbers = [
        saved["workers"],
        replica.comm.rank,
        saved["steps"],
        saved["since"],
        saved["bytes_sent"],
    ]
    numbers += [step, loss, saved["loss"], *(schedule[key] for key in sorted(schedule))]
    progress = torch.tensor([float(number) for number in numbers], dtype=torch.float64)
    # The method's tensors were in the order of the groups, and are now in that of the model.
    parameters = list(chain.from_iterable(group["params"] for group in groups))
    sizes = [p.numel() if p.requires_grad else 0 for p in parameters]
    places = dict(zip(parameters, torch.arange(sum(sizes)).split(sizes), strict=True))
    order = torch.cat([places[parameter] for parameter in model.named.values()])
    moved = {
        name: torch.cat([t[..., order], t[..., len(order) :]], dim=-1)
        if t.shape[-1] >= len(order)
        else t
        for name, t in saved["method"].items()
    }
    model.gather()
    method = method_state(moved, replica.x, replica)
    states = {number: dict(held) for number, held in state["state"].items()}
    for number in [number for number, size in enumerate(sizes) if size]:
        states.setdefault(number, {})["decentral_progress"] = progress
        states[number] |= {f"decentral_all_{name}": t for name, t in method.items()}
        method = {}
    return {"state": states, "param_groups": state["param_groups"]}
