"""Lets sites train on in a bucket of format 1. No old file is changed or removed.

The first site of this version closes each open round for older ones, saves the outer model in the
present format, and enters again what was contributed to the open round. The run keeps its rules:
k = 0 in fragment.py, no outliers, and codecs that take a fragment as a whole.
"""

import hashlib
import json
import logging
import math
import re
from collections.abc import Iterator, Mapping
from itertools import count
from typing import Any

import torch

from decentral.sites import history
from decentral.sites.files import Damaged, FragmentFiles, write_piece
from decentral.sites.format_1.files import Contribution as OldContribution
from decentral.sites.format_1.files import Files
from decentral.sites.format_1.outer import OuterModel
from decentral.sites.fragment import Fragment
from decentral.sites.manifests import NOBODY, Contribution, Head, Run
from decentral.sites.store import Store
from decentral.sites.transfers import Sending

log = logging.getLogger(__name__)

PARAMETER = re.compile(r"(\S+) (torch\.\w+) (\[[\d, ]*\])")
EMBEDDING = re.compile(r"emb|wte|wpe", re.IGNORECASE)
FENCE = "needs-a-newer-decentral"  # the name of a site whose contribution older ones cannot find
RULES = {"piece": 2**62, "spread": 0.0, "leaves_out_outliers": False, "is_upgraded": True}


def described(about: Mapping[str, Any]) -> dict[str, Any]:
    """The fields of a `Run` for the content of an old run.json.

    That does not say which parameters are hidden matrices, so they are guessed from their names.
    """
    found = [PARAMETER.fullmatch(str(v)) for k, v in about.items() if k.startswith("parameter ")]
    named = [(each[1], each[2], json.loads(each[3])) for each in found if each]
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


def continued(own: Run) -> Run:
    """The run that goes on from an old one, where `own` is what a site would begin."""
    return own.model_copy(update=RULES)


def closed_rounds(files: Files, first: int = 0) -> Iterator[list[OldContribution]]:
    """Who counts in each closed round, from the round `first` on."""
    for number in count(first):
        contributions = files.closed(number)
        if contributions is None or any(each.site == FENCE for each in contributions):
            return
        yield contributions


def as_contribution(old: OldContribution) -> Contribution:
    id = hashlib.sha256(old.name.encode()).hexdigest()[:12]
    loss = None if math.isnan(old.loss) else old.loss
    return Contribution.model_validate(old._asdict() | {"id": id, "loss": loss})


def restore(files: Files, fragment: Fragment, number: int | None = None) -> Head:
    """Give `fragment` the outer model before the round `number`; by default the newest.

    Raises Damaged if the bucket lacks what that needs.
    """
    plan, rounds = fragment.plan, [*closed_rounds(files)]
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
        sound = [c for c in rounds[each] if c.size == outer.message_size]
        outer.step(each, sound, [files.read(each, contribution) for contribution in sound])
    fragment.state = outer.state
    counted = [contribution for of_round in rounds[:number] for contribution in of_round]
    steps, tokens = sum(c.steps for c in counted), sum(c.tokens for c in counted)
    return Head(number=number, steps=steps, tokens=tokens)


def carry_over(
    store: Store, number: int, new: FragmentFiles, fragment: Fragment, site: str
) -> None:
    """Save the newest outer model of the fragment `number` in the present format."""
    old, size = Files(store, number), fragment.message_sizes[0]
    open_round = len([*closed_rounds(old)])
    while not old.close(open_round, OldContribution(FENCE, 1, 0, math.nan, size)):
        if not (more := len([*closed_rounds(old, open_round)])):
            break  # another site has done the same
        open_round += more
    head = restore(old, fragment)
    for each in old.contributions(head.number):
        if each.size == size:
            _enter_again(old, new, fragment, head.number, each)
    history.save(new, fragment, head, site)
    if number == 0:
        log.warning(
            "%s was begun by decentral 0.2, and goes on in a new format. End the sites that still"
            " have that version: their work no longer counts.",
            store.url,
        )


def _enter_again(
    old: Files, new: FragmentFiles, fragment: Fragment, number: int, each: OldContribution
) -> None:
    told, message = as_contribution(each), old.read(number, each)
    sending = Sending(told, f"{new.work(number)}/{told.id}", 0)
    sending.checksums.append(write_piece(new.store, f"{sending.folder}/gradient-0", message))
    sending.measure(fragment, 0, message)
    new.submit(number, sending.manifest(fragment))
