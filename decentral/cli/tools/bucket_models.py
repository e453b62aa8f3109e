"""`decentral export` and `decentral rollback`: access the sites' model without their script."""

import json
import math
import secrets
from functools import partial
from pathlib import Path

import psutil
import torch

from decentral.algorithms import PRESETS, Algorithm
from decentral.algorithms.selection import choose_algorithm
from decentral.algorithms.validation import refuse, site_errors
from decentral.config.choices import choices_of
from decentral.config.paths import expand_home
from decentral.errors import RunError, StorageError, UserError
from decentral.records import run_directory
from decentral.records.storage import Damaged
from decentral.sites import history, joining
from decentral.sites.buffers import SharedBuffers
from decentral.sites.files import RUN, FragmentFiles, buffers_file, read
from decentral.sites.fragment import Fragment
from decentral.sites.manifests import FORMAT, Buffers, Head
from decentral.sites.model_file import state_dict_key, write_model
from decentral.sites.store import BucketStore, RetryingStore
from decentral.utils.messages import say, warn
from decentral.utils.quoting import shell_words
from decentral.utils.units import first_few, written

MODEL_COPIES = 4  # in memory: the outer model, its momentum, a round's mean, and the result
MAX_NAMES = 12  # of buffers in a warning; the metadata of the file lists all


def export(url: str, out: Path, number: int | None = None) -> None:
    """Write the sites' shared model to a safetensors file, without changing the bucket.

    Args:
        url: The bucket of the run.
        out: The file to write.
        number: The round after which to take the model; by default the latest.

    Raises:
        UserError: If the bucket does not have that model, or if `out` cannot be written.
    """
    if out.suffix.lower() != ".safetensors" or out.is_dir():
        raise UserError(f"must be a file that ends in .safetensors; got {out}", "--out")
    folder = expand_home(url)
    if run_directory.is_run(folder) and not (folder / RUN).exists():
        raise UserError(f"export reads the bucket of sites, but {url} {_where_model(url)}", "URL")
    models = _Models(url)
    flat = torch.empty(models.fragments[-1].place.stop, dtype=models.fragments[0].dtype)
    heads = []
    for index, fragment in enumerate(models.fragments):
        heads.append(models.restore(index, number))
        flat[fragment.place] = fragment.phi
        fragment.state = {}
    run = models.run
    head = heads[0]
    if models.has_guessed:
        matrices = ", ".join(each.name for each in run.parameters if each.is_matrix)
        warn(
            "this bucket of decentral 0.2 does not say which parameters are hidden"
            f" matrices, so export assumes {matrices or 'none'}. To be sure, let a site of this"
            " version join once, and export again"
        )
    metadata = {"round": str(head.number), "steps": str(head.steps)}
    buffers = models.buffers(head).common
    names = models.buffer_names()
    missing = [name for name in names or () if name not in buffers]
    if missing:
        metadata["missing_buffers"] = json.dumps(missing)
    try:
        write_model(out, run, flat, metadata, buffers)
    except OSError as error:
        raise UserError(f"cannot write {out}: {error.strerror or error}", "--out") from None
    say(f"the model of round {head.number}, with {head.steps:,} steps of all sites, is in {out}")
    say("load it before torch.compile or DistributedDataParallel, which rename the parameters")
    if names is None and not buffers:
        say(
            "the file has no buffers, such as the statistics of BatchNorm. This bucket does not"
            " record whether the model has any: see the missing_keys of load_state_dict"
        )
    elif missing:
        warn(
            f"the file lacks the buffers {first_few(missing, MAX_NAMES)}, which the bucket does"
            ' not have for this round, as with buffers="local" or sites of decentral 0.14. If'
            " training changes them, the model is wrong without them: save model.state_dict() at"
            " a site"
        )


def _where_model(directory: str) -> str:
    """Say how to get the model of a run directory."""
    if run_directory.read_config(expand_home(directory)).engine != "launch":
        return "is a run directory. Its model is the state_dict in model.pt"
    return (
        "is a run of launch, whose function saves the model itself. After its loop, add"
        " optimizer.average() and save the model on one worker, as docs/wrapper.md shows. Then run"
        f" decentral launch --resume {shell_words(directory)}, which does not repeat any steps"
    )


def rollback(url: str, number: int) -> None:
    """Make the run continue from its model after round `number`. Sites may be running.

    Raises:
        UserError: If the bucket does not have that model.
        RunError: If the bucket cannot be written.
    """
    models = _Models(url)
    writer = secrets.token_hex(6)
    if models.run.format != FORMAT:
        raise UserError(
            "a run of decentral 0.2 must be upgraded before a rollback; let a site of this version"
            " join once",
            "URL",
        )
    heads = [models.restore(index, number) for index in range(len(models.fragments))]
    buffers = models.buffers(heads[0])
    try:
        rounds = [
            history.roll_back(
                models.files(index),
                models.fragments[index],
                head,
                writer,
                buffers if index == 0 else None,
            )
            for index, head in enumerate(heads)
        ]
    except StorageError as error:
        raise RunError(f"{error}; fix that, and repeat this command") from None
    say(
        f"round {rounds[0]} takes the run back to round {number}, with {heads[0].steps:,} steps of"
        " all sites. Running sites follow, and discard their training since that round"
    )


class _Models:
    """Reads the outer models of the run at `url`. Raises UserError if there is no run."""

    def __init__(self, url: str):
        self._store = RetryingStore(BucketStore(url, "URL"))
        self.run = joining.open_run(self._store, "URL")
        sizes = {each.name: math.prod(each.shape) for each in self.run.parameters}
        size = sum(t.itemsize * sizes[name] for name, t in joining.dtypes_of(self.run).items())
        if not 0 < MODEL_COPIES * size <= (memory := psutil.virtual_memory().total):
            raise UserError(
                f"this requires memory for {MODEL_COPIES} models of {written(size, 'bytes', 3)},"
                f" and this machine has {written(memory, 'bytes', 3)}; use a larger one",
                "URL",
            )
        plan = joining.plan_for(self.run, self._algorithm())
        self.fragments: list[Fragment] = joining.fragments_of(self.run, plan)
        self.has_guessed = self.run.format != FORMAT and plan.outer.needs_matrices

    def _algorithm(self) -> Algorithm:
        """Build the run's method. Only presets are allowed, because the bucket may be untrusted."""
        method = joining.method_of(self.run)
        if not isinstance(method.get("name"), str) or method["name"] not in PRESETS:
            raise UserError(
                f"the run uses a custom method, {method.get('name')!r:.80}, which this command"
                " does not import; start your script with no steps, and save the model inside"
                " `with optimizer.averaged():`",
                "URL",
            )
        choices = choices_of(workers=1, optimizer="sgd", algorithm=method)
        algorithm = choose_algorithm(choices)
        refuse(site_errors(choices, algorithm, {}))
        return algorithm

    def buffers(self, head: Head) -> SharedBuffers:
        """Download the buffers of the model at the position `head` of the first fragment."""
        try:
            buffers = SharedBuffers(self.files(0), self.run.id)
            if buffers.initial:
                buffers.restore(head.number)
        except StorageError as error:
            raise UserError(f"{error}; check the URL and the keys", "URL") from None
        return buffers

    def buffer_names(self) -> list[str] | None:
        """Return the keys of the model's buffers, or None if the bucket does not record them."""
        try:
            manifest = read(self._store, buffers_file(self.run.id), Buffers)
        except Damaged:  # the parameters can still be exported
            return None
        except StorageError as error:
            raise UserError(f"{error}; check the URL and the keys", "URL") from None
        return None if manifest is None else [*map(state_dict_key, manifest.names)]

    def files(self, index: int) -> FragmentFiles:
        """Return an accessor for the bucket's files of the model fragment at `index`."""
        return FragmentFiles(self._store, self.run.id, index)

    def restore(self, index: int, number: int | None) -> Head:
        """Load one fragment of the shared model from the bucket into `self.fragments[index]`.

        Args:
            index: The index of the fragment (a slice of the flattened parameters).
            number: The round after which to take the model; None for the latest. A fragment other
                than the first may not have reached this round, and then gets its latest round.

        Returns:
            The round number and the step and token counts of the loaded model.
        """
        files = self.files(index)
        fragment = self.fragments[index]
        saved: list[int] = []
        try:
            saved = files.models() if self.run.format == FORMAT else []
            newest = max(files.open_round() or 0, *saved) if saved else 0
            restore = partial(history.restore, files)
            if self.run.is_upgraded and (not saved or (number is not None and number < saved[0])):
                from decentral.sites.format_1 import upgrade
                from decentral.sites.format_1.files import Files

                old = Files(self._store, index)
                restore = partial(upgrade.restore, old)
                if not saved:
                    newest = len([*upgrade.closed_rounds(old)])
            if number is not None and (number < 0 or (index == 0 and number > newest)):
                raise UserError(f"must be 0 to {newest}, the newest; got {number}", "--round")
            return restore(fragment, None if number is None else min(number, newest))
        except Damaged as error:
            kept = f"; these rounds are saved: {', '.join(map(str, saved))}" if saved else ""
            which = "its newest model" if number is None else f"the model of round {number}"
            raise UserError(f"the bucket lacks {which}: {error}{kept}", "--round") from None
        except StorageError as error:
            raise UserError(f"{error}; check the URL and the keys", "URL") from None
