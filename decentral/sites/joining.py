"""How a site begins a run or joins it, and how tools open one."""

import math
import re
from collections.abc import Mapping
from typing import Any

import torch
from pydantic import ValidationError

from decentral.algorithms import Algorithm
from decentral.errors import RunError, UserError
from decentral.network.agreement import differing
from decentral.records.storage import StorageError
from decentral.sites import history
from decentral.sites.files import RUN, UPGRADE, Damaged, FragmentFiles, create, read_json
from decentral.sites.format_1 import upgrade
from decentral.sites.fragment import Fragment, Weights
from decentral.sites.manifests import FORMAT, Head, Run
from decentral.sites.plan import Plan, plan_of
from decentral.sites.store import Store
from decentral.training.flat_model import Layout

WRAPPERS = re.compile(r"^module\.")  # DDP's, which a site with one GPU does not have
MAX_PIECES = 2**20


class Gone(StorageError):
    """The run is no longer in its bucket."""


def open_run(store: Store, key: str = "over") -> Run:
    """The run in a bucket. Its `format` is 1 if only sites of release 0.2 have trained in it.

    Raises UserError, with `key`, if there is none that this version reads.
    """
    try:
        run = _read_run(store, key)
    except StorageError as error:
        remedy = "use another place" if isinstance(error, Damaged) else "check the URL and the keys"
        raise UserError(f"{error}; {remedy}", key) from None
    if run is None:
        raise UserError(f"no site has started at {store.url} yet; check the URL, or try later", key)
    return run


def _read_run(store: Store, key: str) -> Run | None:
    found = read_json(store, RUN)
    if found is None:
        return None
    no_run = UserError(f"{store.url} has no run of sites; use another place", key)
    if not isinstance(found, dict) or not isinstance(found.get("format"), int):
        raise no_run
    if found["format"] == 1:
        found = read_json(store, UPGRADE) or upgrade.described(found)
    elif found["format"] != FORMAT:
        raise UserError(
            f"{store.url} has format {found['format']}, but this version reads {FORMAT} at most;"
            " use the same version of decentral at all sites",
            key,
        )
    try:
        return Run.model_validate(found)
    except ValidationError:
        raise no_run from None


def check_same_run(store: Store, run: Run) -> None:
    """Raise Gone if the bucket has no run, and RunError if it has another one."""
    try:
        found = _read_run(store, "over")
    except UserError as error:
        raise Damaged(error.message) from None
    if found is None:
        raise Gone(f"{store.url} has been emptied, or is not mounted: it has no {RUN}")
    if found.id != run.id:
        raise RunError(f"{store.url} has been emptied, and another run has begun there")


def begin_or_join(store: Store, own: Run) -> Run:
    """Begin the run that `own` describes, or return the one that is there.

    Raises UserError if that differs in what must be the same.
    """
    create(store, RUN, own)
    run = open_run(store)
    found, wanted = _compared(run), _compared(own)
    if run.format == FORMAT:
        for total in ("total_steps", "total_tokens"):
            if getattr(own, total) is not None:
                found[total], wanted[total] = getattr(run, total), getattr(own, total)
    for key in differing(wanted, found):
        raise UserError(
            f"there is a run at this place already, and {key} is {found.get(key)} there but"
            f" {wanted.get(key)} here; use the same arguments and model, or another place",
            "over",
        )
    if run.format == 1:
        create(store, UPGRADE, upgrade.continued(own))
        run = open_run(store)
    return run


def _compared(run: Run) -> dict[str, Any]:
    parameters = {
        f"parameter {number}": f"{WRAPPERS.sub('', p.name)} {p.dtype} {p.shape}"
        for number, p in enumerate(run.parameters)
    }
    return parameters | run.same


def layout_of(run: Run) -> Layout:
    shapes = {each.name: torch.empty(each.shape, device="meta") for each in run.parameters}
    return Layout(shapes)


def dtypes_of(run: Run) -> Mapping[str, torch.dtype]:
    """That of each parameter. Raises UserError if one is none of torch."""
    found = {p.name: getattr(torch, p.dtype.removeprefix("torch."), None) for p in run.parameters}
    dtypes = {name: dtype for name, dtype in found.items() if isinstance(dtype, torch.dtype)}
    if not dtypes or len(dtypes) < len(found):
        raise UserError("the run has no model of torch; use another place")
    return dtypes


def plan_for(run: Run, algorithm: Algorithm) -> Plan:
    """The method, for the run's model."""
    matrices, start = [], 0
    for each in run.parameters:
        stop = start + math.prod(each.shape)
        if each.is_matrix:
            matrices.append((slice(start, stop), torch.Size(each.shape)))
        start = stop
    return plan_of(algorithm, layout_of(run), matrices)


def fragments_of(run: Run, plan: Plan) -> list[Fragment]:
    """The fragments of the run's model, which have no numbers yet."""
    if plan.places[-1].stop > MAX_PIECES * run.piece:
        raise UserError("the run has too many pieces to be one of sites; use another place")
    dtype, *others = {*dtypes_of(run).values()}
    for other in others:
        dtype = torch.promote_types(dtype, other)
    return [Fragment(plan, place, dtype, run.piece) for place in plan.places]


def take_model(
    store: Store, run: Run, number: int, fragment: Fragment, weights: Weights, site: str
) -> Head:
    """Give a fragment the newest outer model. If the run has none, `weights` become its first.

    Raises StorageError if that fails, and Damaged if the bucket lacks what it needs.
    """
    files = FragmentFiles(store, run.id, number)
    if not files.models() and files.open_round() is None:
        if run.is_upgraded:
            upgrade.carry_over(store, number, files, fragment, site)
        else:
            start = fragment.empty()
            weights.read(fragment.place, start)
            fragment.state = fragment.plan.outer.start(start)
            del start
            history.save(files, fragment, Head(), site)
            if files.model(0).folder == history.state_folder(Head(), site):
                return Head()
    while True:
        newest = files.models()[-1:]
        try:
            return history.restore(files, fragment)
        except Damaged:
            if files.models()[-1:] == newest:  # or the others have removed old files meanwhile
                raise
