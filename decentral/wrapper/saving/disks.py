"""Checkpoints on machines that have disks of their own.

Before `save` writes, the processes find out who sees the same folder. Before `load` reads, they
agree on one checkpoint, and send each other the parts that they lack: a machine may have come back
with another rank.
"""

import logging
import secrets
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from decentral.errors import UserError
from decentral.network.agreement import default_store, gather
from decentral.network.tcp.groups import sends_from_host
from decentral.records.run_directory import atomic
from decentral.wrapper.peers.peers import Peers
from decentral.wrapper.saving.folder import FORMAT, Disks, find, parts_of, places_in

log = logging.getLogger(__name__)

PIECE_BYTES = 2**24  # of a file, in one message
Place = tuple[int, int]  # of a part: the worker, and its process that has written it


def find_disks(path: Path, place: Place, timeout_s: float) -> tuple[str, Disks]:
    """The id of a new checkpoint at `path`, and where its parts go. All processes must call this.

    Each makes an empty folder there, and looks whose it can see. Where a file system shows one
    late, two processes keep the same disk, which does no harm.
    """
    rank, mark, number = dist.get_rank(), secrets.token_hex(4), 0
    with suppress(OSError, ValueError):  # the thread that writes says what is wrong
        (path / f"parts-{mark}").mkdir(parents=True)
        number = _about(path).get("number", 0)
    try:
        marks, numbers, places = zip(*gather([mark, number, place], timeout_s), strict=True)
        first = next((r for r in range(rank) if (path / f"parts-{marks[r]}").exists()), rank)
        keepers = gather(first, timeout_s)
    finally:
        if rank:  # the folder of rank 0 takes the parts
            with suppress(OSError):
                (path / f"parts-{mark}").rmdir()
    if not any(keepers):
        return marks[0], Disks(number=max(numbers) + 1)
    here = [(w, p) for (w, p), keeper in zip(places, keepers, strict=True) if keeper == rank]
    common_in = sorted({places[keeper][0] for keeper in keepers})
    disks = Disks(sorted({*keepers}), here, common_in, max(numbers) + 1, rank, default_store())
    return marks[0], disks


class Source(NamedTuple):
    """What this process loads of the checkpoint at `path`. Its disk has that.

    folder: has the workers' folders. about: what is in checkpoint.json.
    worker: whose state it loads: another one's, if this worker is new.
    common_in: the worker that has written what all have alike.
    lost: the workers whose parts no machine has.
    """

    path: Path
    folder: Path
    about: dict[str, Any]
    worker: int
    common_in: int
    lost: list[int]


def find_source(path: Path, peers: Peers, needs_all: bool = False) -> Source | None:
    """None if no machine has a checkpoint at `path`. All processes must call this.

    needs_all: None also if the parts of a worker are missing.
    """
    found = find(path)
    about = {} if found is None else found[1]
    if peers.has_one_group:
        peers.meet("load", 0)
        about = _newest(path, gather(about, peers.timeout_s))
    if not about:
        return None
    if about["format"] > FORMAT:
        raise UserError(
            f"{path} has format {about['format']}, but this version reads {FORMAT} at most; use a"
            " newer one"
        )
    folder = found[0] if found is not None and found[1] == about else parts_of(path, about)
    workers, number, here = range(about["workers"]), peers.replica_groups.number, places_in(folder)

    def choose(whole: Collection[int]) -> tuple[int, int]:
        """The worker to load, and the one with the common tensors; if it can, from this disk."""
        near = sorted(whole, key=lambda worker: not _of(about, worker) <= here)
        own = number % len(workers) if number % len(workers) in whole else next(iter(near), None)
        common = next((w for w in near if w in (about.get("common_in", [0]) or [own])), None)
        if own is None or common is None:
            raise UserError(
                f"{path} has the parts of the workers {sorted(whole)} only, of {len(workers)}, and"
                " needs others; bring back the machines that have saved it, or copy their folders"
            )
        return own, common

    chosen, lost = choose(workers), []
    if peers.has_one_group and not all(gather(_of(about, *chosen) <= here, peers.timeout_s)):
        anywhere = {place for places in _gather(here, peers) for place in places}
        whole = [worker for worker in workers if _of(about, worker) <= anywhere]
        if needs_all and len(whole) < len(workers):
            return None
        present = range(len(peers.replica_groups.workers))
        chosen, lost = choose(whole), [w for w in workers if w in present and w not in whole]
        if len(lost) == min(len(workers), len(present)):
            raise UserError(
                f"no machine has the parts of the workers {lost} of {path}; resume with at least"
                f" {whole[0] + 1} workers, or copy the folders of the machines that have saved it"
            )
        _fetch(folder, _of(about, *chosen), peers)
    return Source(path, folder, about, *chosen, lost)


def _about(path: Path) -> dict[str, Any]:
    return (find(path) or (path, {}))[1]


def _newest(path: Path, abouts: list[dict[str, Any]]) -> dict[str, Any]:
    """Of what each rank sees. A disk is one behind if its machine has ended during a save."""
    number = max((about.get("number", 0) for about in abouts if about), default=0)
    newest = {r: a for r, a in enumerate(abouts) if a and a.get("number", 0) == number}
    first = next(iter(newest), None)
    for rank, about in newest.items():
        if first is not None and about != newest[first]:
            raise UserError(
                f"all processes must load the same checkpoint, but rank {first} has one of step"
                f" {newest[first].get('steps', 'unknown')}, and rank {rank} another, of step"
                f" {about.get('steps', 'unknown')}; in place of {path}, give a folder that one call"
                " of save has written on all machines"
            )
    return {} if first is None else newest[first]


def _of(about: Mapping[str, Any], *workers: int) -> set[Place]:
    """The places of all parts of these workers."""
    each = about["processes"]
    return {(w, p) for w in workers for p in range(each if isinstance(each, int) else each[w])}


def _gather(places: set[Place], peers: Peers) -> list[list[Place]]:
    return [[(w, p) for w, p in of] for of in gather(sorted(places), peers.timeout_s)]


def _fetch(folder: Path, needed: set[Place], peers: Peers) -> None:
    """Let `folder` have the `needed` parts. All processes must call this.

    In a round, a part goes to the first process that lacks it. Others on its disk then have it too.
    """
    rank, world = dist.get_rank(), dist.group.WORLD
    assert world is not None, "torch.distributed is initialised"
    device = torch.device("cpu") if sends_from_host(world) else peers.model.parameters.device
    while True:
        having = _gather(places_in(folder), peers)  # all have received what they get in a round
        lacking = _gather(needed - places_in(folder), peers)
        if not any(lacking):
            return
        for place in sorted({place for places in lacking for place in places}):
            sender = next(r for r, places in enumerate(having) if place in places)
            receiver = next(r for r, places in enumerate(lacking) if place in places)
            own = folder / f"worker-{place[0]}"
            for file in (own / f"part-{place[1]}.safetensors", own / f"process-{place[1]}.pt"):
                if rank == sender:
                    _send(file, receiver, device)
                elif rank == receiver:
                    _receive(file, sender, device)


def _send(path: Path, rank: int, device: torch.device) -> None:
    """A process that has no tensors of its own has no file of them: its size is 0."""
    size = path.stat().st_size if path.exists() else 0
    dist.send(torch.tensor([size], device=device), rank)
    if size:
        with path.open("rb") as file:
            while piece := file.read(PIECE_BYTES):
                dist.send(torch.frombuffer(bytearray(piece), dtype=torch.uint8).to(device), rank)


def _receive(path: Path, rank: int, device: torch.device) -> None:
    told = torch.tensor([0], device=device)
    dist.recv(told, rank)
    if size := int(told):
        log.info("Rank %d sends %s, %.0f MB.", rank, path, size / 1e6)
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic(path) as file:
            for start in range(0, size, PIECE_BYTES):
                piece = told.new_empty(min(PIECE_BYTES, size - start), dtype=torch.uint8)
                dist.recv(piece, rank)
                file.write(piece.cpu().numpy().tobytes())
