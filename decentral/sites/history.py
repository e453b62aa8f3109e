"""Saves the outer model of a fragment, and rebuilds it for any round.

A model is rebuilt from a saved model and the rounds after it. Joining sites, `decentral export` and
`decentral rollback` use this module.
"""

import re
from collections.abc import Sequence
from contextlib import suppress

from torch import Tensor

from decentral.errors import StorageError
from decentral.records.storage import Damaged
from decentral.sites.buffers import SharedBuffers
from decentral.sites.files import FragmentFiles, create, numbers_in, read
from decentral.sites.fragment import Fragment, is_short
from decentral.sites.manifests import Closed, Head, Saved
from decentral.sites.transfers import Copying, Merging
from decentral.utils.messages import say

SAVE_EVERY = 10  # rounds between two saved models
STATE = re.compile(r"(\d{1,15})-[0-9a-f]{12}")


def model_download(files: FragmentFiles, fragment: Fragment, saved: Saved) -> Copying:
    """Prepare a download of the `saved` outer model and optimizer state into new tensors."""
    state, folder = fragment.empty_state(), files.state(saved.folder)
    return Copying(state, folder, fragment.pieces[0].stop, saved.checksums)


def mean_download(files: FragmentFiles, fragment: Fragment, closed: Closed) -> Copying | None:
    """Prepare a download of a round's mean pseudo-gradient. Return None if it is not uploaded."""
    work = files.work(closed.head.number - 1)
    saved = read(files.store, f"{work}/mean.json", Saved)
    if saved is None:
        return None
    if saved.head != closed.head:
        raise Damaged(f"{work}/mean.json belongs to another round")
    mean = {"mean": fragment.empty()}
    return Copying(mean, f"{work}/{saved.folder}", fragment.pieces[0].stop, saved.checksums)


def model_upload(files: FragmentFiles, fragment: Fragment, folder: str) -> Copying:
    """Prepare an upload of the fragment's outer model and optimizer state to `folder`."""
    return Copying(fragment.state, files.state(folder), fragment.pieces[0].stop)


def state_folder(head: Head, writer: str) -> str:
    """Return the folder name for a model that site `writer` saves before round `head.number`."""
    return f"{head.number:06}-{writer}"


def manifest_of(upload: Copying, head: Head) -> Saved:
    """Return the manifest of a completed `upload`: its folder, checksums and round (`head`)."""
    return Saved(folder=upload.folder.rpartition("/")[2], head=head, checksums=upload.checksums)


def commit_model(files: FragmentFiles, saved: Saved) -> None:
    """Publish an uploaded model by writing its manifest `saved`.

    If another site has already published a model for the same round, delete this upload instead.
    """
    number = saved.head.number
    if not create(files.store, files.model_file(number), saved) and files.model(number) != saved:
        with suppress(StorageError):  # the credentials may not permit deletion
            files.store.remove(files.state(saved.folder))


def save(
    files: FragmentFiles,
    fragment: Fragment,
    head: Head,
    writer: str,
    buffers: SharedBuffers | None = None,
) -> None:
    """Upload and publish the fragment's outer model as the model before round `head.number`.

    `writer` is this site's id. If another site publishes that model first, this upload is deleted.
    """
    commit_model(files, _upload(files, fragment, head, state_folder(head, writer), buffers))


def _upload(
    files: FragmentFiles, fragment: Fragment, head: Head, folder: str, buffers: SharedBuffers | None
) -> Saved:
    """Upload the fragment's outer model and optimizer state, and any `buffers`, to `folder`.

    Return a manifest, not yet written, that describes the model as preceding round `head.number`.
    """
    copying = model_upload(files, fragment, folder)
    while not copying.upload(files.store):
        pass
    if buffers is not None:
        buffers.save(copying.folder)
    return manifest_of(copying, head)


def restore(files: FragmentFiles, fragment: Fragment, number: int | None = None) -> Head:
    """Load the outer model before round `number` (default: the newest model) into `fragment`.

    Raises:
        Damaged: If a required file is missing or damaged.
    """
    models = files.models()
    if number is None:
        number = max(files.open_round() or 0, *models, 0)
    errors: list[Damaged] = []
    for start in reversed([model for model in models if model <= number]):
        try:
            head = _load(files, fragment, files.model(start))
        except Damaged as error:
            errors.append(error)
            continue
        try:
            while head.number < number:
                head = _replay(files, fragment, head)
        except Damaged as error:  # an older model would need this round too
            raise errors[0] if errors else error from None
        if errors:
            say(f"{errors[0]}. An older model and the rounds since then give the same.")
        return head
    raise errors[0] if errors else Damaged(f"{files.folder}/models is empty")


def _load(files: FragmentFiles, fragment: Fragment, saved: Saved) -> Head:
    """Download the `saved` outer model and optimizer state into `fragment`; return `saved.head`."""
    fragment.state = {}  # frees the old state before the new state is allocated
    copying = model_download(files, fragment, saved)
    while not copying.download(files.store):
        pass
    fragment.state = copying.tensors
    return saved.head


def _replay(files: FragmentFiles, fragment: Fragment, head: Head) -> Head:
    """Apply the closed round `head.number` to the fragment's outer model.

    Return the round number and the training totals after that round.
    """
    closed = files.closed(head.number)
    if closed is not None and closed.model is not None:
        return _load(files, fragment, closed.model)
    if closed is None or closed.after != head.closer:
        raise Damaged(f"{files.round(head.number)} is missing, or does not follow the round before")
    if closed.counted:
        short = is_short(fragment.plan, head.number, closed.counted)
        fragment.step(_mean(files, fragment, closed), short)
    return closed.head


def _mean(files: FragmentFiles, fragment: Fragment, closed: Closed) -> Tensor:
    """Download the mean pseudo-gradient of a closed round, or compute it from the contributions."""
    with suppress(Damaged):  # the mean can be computed from the pseudo-gradients instead
        if closed.mergers and (copying := mean_download(files, fragment, closed)) is not None:
            while not copying.download(files.store):
                pass
            return copying.tensors["mean"]
    merging = Merging(closed, fragment.empty_sum())
    while (mean := merging.step(files, fragment)) is None:
        pass
    return mean


def kept_models(models: Sequence[int]) -> list[int]:
    """Select the saved models to keep. Models are identified by their round numbers.

    The newest two are kept. Older models are thinned out, with gaps that double as their age
    doubles.
    """
    kept: list[int] = []
    for number in sorted(models):
        age = max(1, (max(models) - number) // (2 * SAVE_EVERY))
        width = SAVE_EVERY << (age.bit_length() - 1)
        is_first = not kept or kept[-1] // width != number // width
        if is_first or number in sorted(models)[-2:]:
            kept.append(number)
    return kept


def remove_old(files: FragmentFiles) -> None:
    """Delete the saved models and pseudo-gradients of a fragment that are no longer needed.

    `kept_models` selects the models to keep. Enough pseudo-gradients are kept to rebuild the newest
    saved model from a model that is at least `SAVE_EVERY` rounds older.
    """
    store, models = files.store, files.models()
    kept = kept_models(models)
    for number in sorted({*models} - {*kept}):
        with suppress(Damaged):
            store.remove(files.state(files.model(number).folder))
        store.remove(files.model_file(number))
    # A leaving site also saves a model, so the second newest model may be very recent.
    oldest = max((n for n in kept if n <= kept[-1] - SAVE_EVERY), default=0)
    for name in store.names(f"{files.folder}/states"):  # left by sites killed while saving
        match = STATE.fullmatch(name)
        if match and int(match[1]) < oldest and int(match[1]) not in kept:
            store.remove(files.state(name))
    for number in numbers_in(store, f"{files.folder}/work"):
        if number < oldest:
            store.remove(files.work(number))


def roll_back(
    files: FragmentFiles,
    fragment: Fragment,
    old: Head,
    writer: str,
    buffers: SharedBuffers | None = None,
) -> int:
    """Roll the run back by closing the open round with an earlier outer model.

    Sites load that model when they apply the round. `fragment` holds the model, and `old` is its
    head. The round is closed under the id `writer`. Return the number of the next round.
    """
    saved = _upload(files, fragment, old, f"back-{writer}", buffers)
    number = max(files.open_round() or 0, *files.models(), 0)
    while True:
        head = old.model_copy(update={"number": number + 1, "closer": writer})
        model = saved.model_copy(update={"head": head})
        files.make_ready(number)
        closed = Closed(after=writer, head=head, back_to=old.number, model=model)
        if files.close(number, closed) == closed:
            create(files.store, files.model_file(head.number), model)
            return head.number
        number += 1
