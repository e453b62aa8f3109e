"""`decentral export` and `decentral rollback`: the common model of sites, without their script."""

import json
import math
import secrets
from collections.abc import Callable
from pathlib import Path

import psutil
import torch

from decentral.algorithms import PRESETS, Algorithm
from decentral.algorithms.selection import choose_algorithm
from decentral.config.choices import choices_of
from decentral.errors import RunError, UserError
from decentral.records.storage import StorageError
from decentral.sites import history, joining
from decentral.sites.files import Damaged, FragmentFiles, buffers_file, read
from decentral.sites.format_1 import upgrade
from decentral.sites.format_1.files import Files
from decentral.sites.fragment import Fragment
from decentral.sites.manifests import FORMAT, Buffers, Head
from decentral.sites.model_file import state_dict_key, write_model
from decentral.sites.store import BucketStore, Patient
from decentral.tools.units import written
from decentral.validation import refuse, site_errors

Say = Callable[[str], None]
MODELS = 4  # in memory: the outer one, its momentum, the mean of a round, and the result
MAX_NAMES = 12  # of buffers in a warning; the metadata of the file lists all


def export(url: str, out: Path, number: int | None = None, notify: Say = print) -> None:
    """Write the common model after the round `number`, by default the newest, as safetensors.

    Only reads the bucket. Raises UserError if it does not have that model.
    """
    if out.suffix.lower() != ".safetensors" or out.is_dir():
        raise UserError(f"must be a file that ends in .safetensors; got {out}", "--out")
    models = _Models(url)
    flat, heads = torch.empty(models.fragments[-1].place.stop, dtype=models.fragments[0].dtype), []
    for place, fragment in enumerate(models.fragments):
        heads.append(models.restore(place, number))
        flat[fragment.place], fragment.state = fragment.phi, {}
    run, head = models.run, heads[0]
    if models.has_guessed:
        names = ", ".join(each.name for each in run.parameters if each.is_matrix)
        notify(
            "warning: this bucket of decentral 0.2 does not say which parameters are hidden"
            f" matrices, so they are taken to be {names or 'none'}. To be sure, let a site of this"
            " version join once, and export again"
        )
    about, buffers = {"round": str(head.number), "steps": str(head.steps)}, models.buffers()
    if buffers:
        about["missing_buffers"] = json.dumps(buffers)
    try:
        write_model(out, run, flat, about)
    except OSError as error:
        raise UserError(f"cannot write {out}: {error.strerror or error}", "--out") from None
    notify(f"the model of round {head.number}, with {head.steps:,} steps of all sites, is in {out}")
    notify("load it before torch.compile or DistributedDataParallel, which rename the parameters")
    if buffers is None:
        notify(
            "the file has no buffers, such as the statistics of BatchNorm. This bucket does not"
            " record whether the model has any: see the missing_keys of load_state_dict"
        )
    elif buffers:
        more = f" and {len(buffers) - MAX_NAMES} more" if len(buffers) > MAX_NAMES else ""
        notify(
            f"warning: the file lacks the buffers {', '.join(buffers[:MAX_NAMES])}{more}, which"
            " stay at each site. If training changes them, the model is wrong without them: save"
            " model.state_dict() at a site after its loop"
        )


def rollback(url: str, number: int, notify: Say = print) -> None:
    """Let the run go on from its model after the round `number`. Sites may be running.

    Raises UserError if the bucket does not have that model.
    """
    models, writer = _Models(url), secrets.token_hex(6)
    if models.run.format != FORMAT:
        raise UserError(
            "this run of decentral 0.2 cannot go back yet; let a site of this version join once",
            "URL",
        )
    heads = [models.restore(place, number) for place in range(len(models.fragments))]
    try:
        rounds = [
            history.roll_back(models.files(place), models.fragments[place], head, writer)
            for place, head in enumerate(heads)
        ]
    except StorageError as error:
        raise RunError(f"{error}; mend that, and repeat this command") from None
    notify(
        f"round {rounds[0]} takes the run back to round {number}, with {heads[0].steps:,} steps of"
        " all sites. Sites that are running follow, and give up what they have trained since"
    )


class _Models:
    """The outer models of the run at a URL. Raises UserError if there is none."""

    def __init__(self, url: str):
        self._store = Patient(BucketStore(url, "URL"))
        self.run = joining.open_run(self._store, "URL")
        sizes = {each.name: math.prod(each.shape) for each in self.run.parameters}
        size = sum(t.itemsize * sizes[name] for name, t in joining.dtypes_of(self.run).items())
        if not 0 < MODELS * size <= (memory := psutil.virtual_memory().total):
            raise UserError(
                f"this needs the memory of {MODELS} models of {written(size, 'bytes', 3)}, and this"
                f" machine has {written(memory, 'bytes', 3)}; use a larger one",
                "URL",
            )
        plan = joining.plan_for(self.run, self._algorithm())
        self.fragments: list[Fragment] = joining.fragments_of(self.run, plan)
        self.has_guessed = self.run.format != FORMAT and plan.outer.needs_matrices

    def _algorithm(self) -> Algorithm:
        """The run's method. A bucket may be a stranger's, so no code that it names is run."""
        method = {k.removeprefix("algorithm."): v for k, v in self.run.same.items() if "." in k}
        if not isinstance(method.get("name"), str) or method["name"] not in PRESETS:
            raise UserError(
                f"the run has a method of your own, {method.get('name')!r:.80}, which this command"
                " does not import; start your script with no steps, and save the model inside"
                " `with optimizer.averaged():`",
                "URL",
            )
        choices = choices_of(workers=1, optimizer="sgd", algorithm=method)
        algorithm = choose_algorithm(choices)
        refuse(site_errors(choices, algorithm, {}))
        return algorithm

    def buffers(self) -> list[str] | None:
        """Return the keys of the model's buffers, or None if the bucket does not record them."""
        try:
            found = read(self._store, buffers_file(self.run.id), Buffers)
        except Damaged:  # the parameters can still be exported
            return None
        except StorageError as error:
            raise UserError(f"{error}; check the URL and the keys", "URL") from None
        return None if found is None else [*map(state_dict_key, found.names)]

    def files(self, place: int) -> FragmentFiles:
        return FragmentFiles(self._store, self.run.id, place)

    def restore(self, place: int, number: int | None) -> Head:
        """Give a fragment its outer model after a round. A later fragment may be a round behind."""
        files, fragment, saved = self.files(place), self.fragments[place], list[int]()
        try:
            saved = files.models() if self.run.format == FORMAT else []
            old = Files(self._store, place)
            newest = max(files.open_round() or 0, *saved) if saved else 0
            if self.run.is_upgraded and not saved:
                newest = len([*upgrade.closed_rounds(old)])
            if number is not None and (number < 0 or (place == 0 and number > newest)):
                raise UserError(f"must be 0 to {newest}, the newest; got {number}", "--round")
            wanted = None if number is None else min(number, newest)
            if self.run.is_upgraded and (not saved or (wanted is not None and wanted < saved[0])):
                return upgrade.restore(old, fragment, wanted)
            return history.restore(files, fragment, wanted)
        except Damaged as error:
            kept = f"; these rounds are saved: {', '.join(map(str, saved))}" if saved else ""
            which = "its newest model" if number is None else f"the model of round {number}"
            raise UserError(f"the bucket lacks {which}: {error}{kept}", "--round") from None
        except StorageError as error:
            raise UserError(f"{error}; check the URL and the keys", "URL") from None
