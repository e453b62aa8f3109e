"""Starts or joins a run in a bucket, and opens a run for the command-line tools."""

import math
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from pydantic import ValidationError

from decentral.algorithms import PRESETS, Algorithm
from decentral.algorithms.outer import choose_outer
from decentral.algorithms.outer_advice import method_defaults
from decentral.algorithms.selection import choose_algorithm
from decentral.config.choices import choices_of
from decentral.config.defaults import earlier_method_defaults, stored_method_defaults
from decentral.core.layout import Layout
from decentral.errors import RunError, StorageError, UserError
from decentral.network.agreement import differing
from decentral.records.storage import Damaged
from decentral.sites import history
from decentral.sites.files import RUN, UPGRADE, FragmentFiles, create, read_json
from decentral.sites.fragment import Fragment, Weights
from decentral.sites.manifests import FORMAT, Head, Run
from decentral.sites.plan import RoundPlan, round_plan_of
from decentral.sites.store import Store

WRAPPERS = re.compile(r"^module\.")  # DDP's prefix, which a site with one GPU does not have
MAX_PIECES = 2**20


class Gone(StorageError):
    """Raised when the run is no longer in its bucket."""


def open_run(store: Store, key: str = "over") -> Run:
    """Read the manifest of the run in the bucket `store`.

    The manifest's `format` is 1 if only sites of release 0.2 have trained in the run. `key` is the
    name of the option that holds the bucket's URL, for error messages.

    Raises:
        UserError: If the bucket has no run that this version can read.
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
    """Read the run's manifest, of the current or the old format. Return None if there is none."""
    content = read_json(store, RUN)
    if content is None:
        return None
    no_run = UserError(f"{store.url} has no run of sites; use another place", key)
    if not isinstance(content, dict) or not isinstance(content.get("format"), int):
        raise no_run
    if content["format"] == 1:
        from decentral.sites.format_1 import upgrade

        content = read_json(store, UPGRADE) or upgrade.described(content)
    elif content["format"] != FORMAT:
        raise UserError(
            f"{store.url} has format {content['format']}, but this version reads {FORMAT} at most;"
            " use the same version of decentral at all sites",
            key,
        )
    try:
        return Run.model_validate(content)
    except ValidationError:
        raise no_run from None


def check_same_run(store: Store, run: Run) -> None:
    """Raise Gone if the bucket has no run, and RunError if it has a run other than `run`."""
    try:
        stored = _read_run(store, "over")
    except UserError as error:
        raise Damaged(error.message) from None
    if stored is None:
        raise Gone(f"{store.url} has been emptied, or is not mounted: it has no {RUN}")
    if stored.id != run.id:
        raise RunError(f"{store.url} has been emptied, and another run has begun there")


def begin_or_join(store: Store, proposed: Run) -> Run:
    """Create the run `proposed` if the bucket has no run, and return the bucket's run.

    Raises:
        UserError: If the existing run has a different model, method, or step or token limit.
    """
    method = _method_as_given(proposed)
    name = method.get("name", "")
    defaults = _as_settings(method_defaults(name, method, None, 1))
    create(store, RUN, proposed.model_copy(update={"same": proposed.same | defaults}))
    run = open_run(store)
    begun = method_of(run)
    stored = _shared_settings(run) | _as_settings(begun)
    wanted = _shared_settings(proposed) | _as_settings(stored_method_defaults(name, method, begun))
    if run.format == FORMAT:
        for total in ("total_steps", "total_tokens"):
            if getattr(proposed, total) is not None:
                stored[total], wanted[total] = getattr(run, total), getattr(proposed, total)
    for key in differing(wanted, stored):
        raise UserError(
            f"there is a run at this place already, and {key} is {stored.get(key)} there but"
            f" {wanted.get(key)} here; use the same arguments and model, or another place",
            "over",
        )
    if run.format == 1:
        from decentral.sites.format_1 import upgrade

        create(store, UPGRADE, upgrade.continued(proposed))
        run = open_run(store)
    return run


def method_of(run: Run) -> dict[str, Any]:
    """Return the name and the options of the run's method, with the defaults that it began with."""
    method = _method_as_given(run)
    return method | earlier_method_defaults(method.get("name", ""), method)


def with_settings_of(run: Run, algorithm: Algorithm) -> Algorithm:
    """Return a site's `algorithm` with the outer settings of `run`, which the site may omit."""
    method = method_of(run)
    if algorithm.name in PRESETS:
        return choose_algorithm(choices_of(workers=1, optimizer="sgd", algorithm=method))
    if "outer" in method:
        return replace(algorithm, outer=choose_outer(method["outer"], "algorithm.outer"))
    return algorithm


def _method_as_given(run: Run) -> dict[str, Any]:
    return {key.removeprefix("algorithm."): value for key, value in run.same.items() if "." in key}


def _as_settings(options: Mapping[str, Any]) -> dict[str, Any]:
    return {f"algorithm.{name}": value for name, value in options.items()}


def _shared_settings(run: Run) -> dict[str, Any]:
    """Return the values that must be equal at all sites, keyed by their names in messages."""
    parameters = {
        f"parameter {number}": f"{WRAPPERS.sub('', p.name)} {p.dtype} {p.shape}"
        for number, p in enumerate(run.parameters)
    }
    return parameters | run.same


def layout_of(run: Run) -> Layout:
    """Return the layout of the run's parameters in one flat tensor."""
    shapes = {each.name: torch.empty(each.shape, device="meta") for each in run.parameters}
    return Layout(shapes)


def dtypes_of(run: Run) -> Mapping[str, torch.dtype]:
    """Return the dtype of each parameter. Raise UserError if one is not a torch dtype."""
    resolved = {
        p.name: getattr(torch, p.dtype.removeprefix("torch."), None) for p in run.parameters
    }
    dtypes = {name: dtype for name, dtype in resolved.items() if isinstance(dtype, torch.dtype)}
    if not dtypes or len(dtypes) < len(resolved):
        raise UserError("the run has no parameters with torch dtypes; use another place")
    return dtypes


def plan_for(run: Run, algorithm: Algorithm) -> RoundPlan:
    """Return the settings of `algorithm` for the run's model: outer optimizer, fragments, codec."""
    matrices = []
    start = 0
    for each in run.parameters:
        stop = start + math.prod(each.shape)
        if each.is_matrix:
            matrices.append((slice(start, stop), torch.Size(each.shape)))
        start = stop
    return round_plan_of(algorithm, layout_of(run), matrices)


def fragments_of(run: Run, plan: RoundPlan) -> list[Fragment]:
    """Create the fragments of the run's model, without loading their tensors."""
    if plan.places[-1].stop > MAX_PIECES * run.piece:
        raise UserError("the model of the run has too many pieces; use another place")
    dtype, *others = {*dtypes_of(run).values()}
    for other in others:
        dtype = torch.promote_types(dtype, other)
    return [Fragment(plan, place, dtype, run.piece) for place in plan.places]


def take_model(
    store: Store, run: Run, number: int, fragment: Fragment, weights: Weights, site: str
) -> Head:
    """Load the newest outer model into a fragment, or save `weights` as the run's first model.

    `number` is the index of the fragment, and `site` the id of this site.

    Raises:
        StorageError: If a request fails.
        Damaged: If a required file is missing or damaged.
    """
    files = FragmentFiles(store, run.id, number)
    if not files.models() and files.open_round() is None:
        if run.is_upgraded:
            from decentral.sites.format_1 import upgrade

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
            if files.models()[-1:] == newest:  # otherwise a site has just removed old files: retry
                raise
