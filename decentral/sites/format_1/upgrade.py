"""Lets sites continue training in a bucket of format 1, without changing or removing old files.

The first current site closes each open round so that older sites cannot continue, saves the outer
model in the current format, and resubmits the contributions to the open round. The run keeps its
rules: k = 0 in fragment.py, no exclusion of outliers, and codecs that encode whole fragments.
"""

import hashlib
import json
import math
import re
from collections.abc import Iterator, Mapping
from itertools import count
from typing import Any

import torch

from decentral.records.storage import Damaged
from decentral.sites import history
from decentral.sites.files import FragmentFiles, write_piece
from decentral.sites.format_1.files import Contribution as OldContribution
from decentral.sites.format_1.files import Files
from decentral.sites.format_1.outer import OuterModel
from decentral.sites.fragment import Fragment
from decentral.sites.manifests import NOBODY, Contribution, Head, Run
from decentral.sites.store import Store
from decentral.sites.transfers import Sending
from decentral.utils.messages import warn

PARAMETER = re.compile(r"(\S+) (torch\.\w+) (\[[\d, ]*\])")
EMBEDDING = re.compile(r"emb|wte|wpe", re.IGNORECASE)
FENCE = "needs-a-newer-decentral"  # a fictitious contributor whose missing file blocks older sites
RULES = {"piece": 2**62, "spread": 0.0, "leaves_out_outliers": False, "is_upgraded": True}


def described(about: Mapping[str, Any]) -> dict[str, Any]:
    """Convert `about`, the content of a run.json of release 0.2, to the fields of a `Run`.

    That file does not record which parameters are weight matrices of hidden layers, so `is_matrix`
    is guessed from their names and shapes.
    """
    matches = [PARAMETER.fullmatch(str(v)) for k, v in about.items() if k.startswith("parameter ")]
    named = [(each[1], each[2], json.loads(each[3])) for each in matches if each]
    last = named[-1][0].rpartition(".")[0] if named else ""
    parameters = [
        {
            "name": name,
            "dtype": dtype,
            "shape": shape,
            "is_matrix": len(shape) == 2
            and name.rpartition(".")[0] != last
            and not EMBEDDING.search(name),
        }
        for name, dtype, shape in named
    ]
    same = {k: v for k, v in about.items() if k != "format" and not k.startswith("parameter ")}
    return {"format": 1, "id": NOBODY, "same": same, "parameters": parameters, **RULES}


def continued(proposed: Run) -> Run:
    """Return a copy of the manifest `proposed` with the training rules of release 0.2.

    A run keeps these rules when it is upgraded. For example, it excludes no outliers.
    """
    return proposed.model_copy(update=RULES)


def closed_rounds(files: Files, first: int = 0) -> Iterator[list[OldContribution]]:
    """Yield the accepted contributions of each closed round, starting at round `first`."""
    for number in count(first):
        contributions = files.closed(number)
        if contributions is None or any(each.site == FENCE for each in contributions):
            return
        yield contributions


def as_contribution(old: OldContribution) -> Contribution:
    """Convert a format-1 contribution to the current format, with an id derived from its name."""
    id = hashlib.sha256(old.name.encode()).hexdigest()[:12]
    loss = None if math.isnan(old.loss) else old.loss
    return Contribution.model_validate(old._asdict() | {"id": id, "loss": loss})


def restore(files: Files, fragment: Fragment, number: int | None = None) -> Head:
    """Load the outer model before round `number` (default: the newest model) into `fragment`.

    Raises:
        Damaged: If a required file is missing or damaged.
    """
    plan = fragment.plan
    rounds = [*closed_rounds(files)]
    number = len(rounds) if number is None else number
    if number > len(rounds) or max(files.models(), default=0) > len(rounds):
        raise Damaged(f"round {len(rounds) + 1} of part {files.fragment} is missing")
    like = torch.empty(plan.places[-1].stop, dtype=fragment.dtype, device="meta")
    first = max((model for model in files.models() if model <= number), default=0)
    if first:
        outer = OuterModel(plan, fragment.place, torch.zeros_like(like, device="cpu"))
        outer.state = files.saved(first, outer.state)
    else:
        outer = OuterModel(plan, fragment.place, files.started({"model": like})["model"])
    for each in range(first, number):
        valid = [c for c in rounds[each] if c.size == outer.message_size]
        outer.step(each, valid, [files.read(each, contribution) for contribution in valid])
    fragment.state = outer.state
    counted = [contribution for of_round in rounds[:number] for contribution in of_round]
    steps, tokens = sum(c.steps for c in counted), sum(c.tokens for c in counted)
    return Head(number=number, steps=steps, tokens=tokens)


def carry_over(
    store: Store, number: int, new: FragmentFiles, fragment: Fragment, site: str
) -> None:
    """Migrate one model fragment in a bucket of release 0.2 to the current format.

    Sites of release 0.2 are blocked from continuing. The newest outer model and the contributions
    to the open round are then written in the current format.

    `number` is the index of the `fragment`, which receives the outer model.
    """
    old = Files(store, number)
    size = fragment.message_sizes[0]
    open_round = len([*closed_rounds(old)])
    while not old.close(open_round, OldContribution(FENCE, 1, 0, math.nan, size)):
        if not (more := len([*closed_rounds(old, open_round)])):
            break  # another site has already written the fence
        open_round += more
    head = restore(old, fragment)
    for each in old.contributions(head.number):
        if each.size == size:
            _resubmit(old, new, fragment, head.number, each)
    history.save(new, fragment, head, site)
    if number == 0:
        warn(
            "%s was created by decentral 0.2, and has been upgraded. Stop the sites that still"
            " have that version: their contributions are now ignored.",
            store.url,
        )


def _resubmit(
    old: Files, new: FragmentFiles, fragment: Fragment, number: int, contribution: OldContribution
) -> None:
    """Copy a `contribution` to round `number` from the format-1 files `old` to the files `new`."""
    converted = as_contribution(contribution)
    message = old.read(number, contribution)
    sending = Sending(converted, f"{new.work(number)}/{converted.id}", 0)
    sending.checksums.append(write_piece(new.store, f"{sending.folder}/gradient-0", message))
    sending.measure(fragment, 0, message)
    new.submit(number, sending.manifest(fragment))
