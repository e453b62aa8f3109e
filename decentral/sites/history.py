"""The outer model of a fragment before any round: a saved model, and the rounds since then.

Sites that join, `decentral export` and `decentral rollback` read it here.
"""

import logging
import re
from collections.abc import Sequence
from contextlib import suppress

from torch import Tensor

from decentral.records.storage import StorageError
from decentral.sites.files import Damaged, FragmentFiles, create, numbers_in, read
from decentral.sites.fragment import Fragment, is_short
from decentral.sites.manifests import Closed, Head, Saved
from decentral.sites.transfers import Copying, Merging

log = logging.getLogger(__name__)

SAVE_EVERY = 10  # rounds between two saved models
STATE = re.compile(r"(\d{1,15})-[0-9a-f]{12}")


def model_download(files: FragmentFiles, fragment: Fragment, saved: Saved) -> Copying:
    state, folder = fragment.empty_state(), files.state(saved.folder)
    return Copying(state, folder, fragment.pieces[0].stop, saved.checksums)


def mean_download(files: FragmentFiles, fragment: Fragment, closed: Closed) -> Copying | None:
    """The download of a round's mean, if a site has written that."""
    work = files.work(closed.head.number - 1)
    saved = read(files.store, f"{work}/mean.json", Saved)
    if saved is None:
        return None
    if saved.head != closed.head:
        raise Damaged(f"{work}/mean.json is that of another round")
    mean = {"mean": fragment.empty()}
    return Copying(mean, f"{work}/{saved.folder}", fragment.pieces[0].stop, saved.checksums)


def model_upload(files: FragmentFiles, fragment: Fragment, folder: str) -> Copying:
    return Copying(fragment.state, files.state(folder), fragment.pieces[0].stop)


def state_folder(head: Head, writer: str) -> str:
    return f"{head.number:06}-{writer}"


def saved_by(upload: Copying, head: Head) -> Saved:
    """The manifest of a complete upload."""
    return Saved(folder=upload.folder.rpartition("/")[2], head=head, checksums=upload.checksums)


def name_model(files: FragmentFiles, saved: Saved) -> None:
    """Write the manifest of a model, or remove its pieces if another site was faster."""
    number = saved.head.number
    if not create(files.store, files.model_file(number), saved) and files.model(number) != saved:
        with suppress(StorageError):  # the keys may not delete
            files.store.remove(files.state(saved.folder))


def save(files: FragmentFiles, fragment: Fragment, head: Head, writer: str) -> None:
    """Save the fragment's outer model, unless another site is faster."""
    name_model(files, _upload(files, fragment, head, state_folder(head, writer)))


def _upload(files: FragmentFiles, fragment: Fragment, head: Head, folder: str) -> Saved:
    copying = model_upload(files, fragment, folder)
    while not copying.upload(files.store):
        pass
    return saved_by(copying, head)


def restore(files: FragmentFiles, fragment: Fragment, number: int | None = None) -> Head:
    """Give `fragment` the outer model before the round `number`; by default the newest.

    Raises Damaged if the bucket lacks what that needs.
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
            log.warning("%s. An older model and the rounds since then give the same.", errors[0])
        return head
    raise errors[0] if errors else Damaged(f"{files.folder}/models is empty")


def _load(files: FragmentFiles, fragment: Fragment, saved: Saved) -> Head:
    fragment.state = {}  # or there would be two in memory
    copying = model_download(files, fragment, saved)
    while not copying.download(files.store):
        pass
    fragment.state = copying.tensors
    return saved.head


def _replay(files: FragmentFiles, fragment: Fragment, head: Head) -> Head:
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
    with suppress(Damaged):  # the pseudo-gradients give the same
        if closed.mergers and (copying := mean_download(files, fragment, closed)) is not None:
            while not copying.download(files.store):
                pass
            return copying.tensors["mean"]
    merging = Merging(closed, fragment.empty_sum())
    while (mean := merging.step(files, fragment)) is None:
        pass
    return mean


def kept_models(models: Sequence[int]) -> list[int]:
    """Those of the saved models that stay: the newest two, and fewer the older they are.

    The oldest one stays in each span of rounds, and spans double with their age.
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
    """Remove most old models, and the pseudo-gradients from before the second newest."""
    store, models = files.store, files.models()
    kept = kept_models(models)
    for number in sorted({*models} - {*kept}):
        with suppress(Damaged):
            store.remove(files.state(files.model(number).folder))
        store.remove(files.model_file(number))
    # A site that leaves saves a model too, so the second newest may be very new.
    oldest = max((n for n in kept if n <= kept[-1] - SAVE_EVERY), default=0)
    for name in store.names(f"{files.folder}/states"):  # of sites that were killed while they saved
        found = STATE.fullmatch(name)
        if found and int(found[1]) < oldest and int(found[1]) not in kept:
            store.remove(files.state(name))
    for number in numbers_in(store, f"{files.folder}/work"):
        if number < oldest:
            store.remove(files.work(number))


def roll_back(files: FragmentFiles, fragment: Fragment, old: Head, writer: str) -> int:
    """Close the open round with the outer model that `fragment` has, which was that at `old`.

    Sites take it like any other round. Returns the number of the next one.
    """
    saved = _upload(files, fragment, old, f"back-{writer}")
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
