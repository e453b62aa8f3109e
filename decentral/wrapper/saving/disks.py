"""Checkpoints on machines that do not share a file system.

Before `save` writes, the processes detect which of them see the same folder. Before `load` reads,
they agree on one checkpoint and send each other the parts that they lack, because a machine may
have restarted with a different rank.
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
from decentral.utils.files import atomic
from decentral.wrapper.peers.peers import Peers
from decentral.wrapper.saving.folder import FORMAT, Disks, find, parts_of, places_in

log = logging.getLogger(__name__)

PIECE_BYTES = 2**24  # maximum size of one message when a file is transferred
Place = tuple[int, int]  # identifies a part by the worker and the process that wrote it


def find_disks(path: Path, place: Place, timeout_s: float) -> tuple[str, Disks]:
    """Agree on an id for a new checkpoint, and detect which processes share a disk at `path`.

    Each process creates an empty marker folder in `path` and checks which other markers it can see.
    All processes must call this function.
    """
    rank = dist.get_rank()
    mark = secrets.token_hex(4)
    number = 0
    with suppress(OSError, ValueError):  # the writer thread reports these errors later
        (path / f"parts-{mark}").mkdir(parents=True)
        if (found := find(path)) is not None:
            number = found[1].get("number", 0)
    try:
        marks, numbers, places = zip(*gather([mark, number, place], timeout_s), strict=True)
        # If a file system shows a marker late, its disk gets two keepers, which is harmless.
        first = next((r for r in range(rank) if (path / f"parts-{marks[r]}").exists()), rank)
        keepers = gather(first, timeout_s)
    finally:
        if rank:  # rank 0's marker folder becomes the folder of the parts
            with suppress(OSError):
                (path / f"parts-{mark}").rmdir()
    if not any(keepers):
        return marks[0], Disks(number=max(numbers) + 1)
    local_parts = [(w, p) for (w, p), keeper in zip(places, keepers, strict=True) if keeper == rank]
    common_in = sorted({places[keeper][0] for keeper in keepers})
    disks = Disks(
        sorted({*keepers}), local_parts, common_in, max(numbers) + 1, rank, default_store()
    )
    return marks[0], disks


class Source(NamedTuple):
    """The parts of a checkpoint that this process loads. They are present on its disk.

    Attributes:
        path: The checkpoint's folder.
        folder: The folder that contains one subfolder per worker.
        metadata: The contents of checkpoint.json.
        worker: The worker whose state to load. A new worker loads another worker's state.
        common_in: The worker that wrote the tensors that are identical on all workers.
        lost: The workers whose parts are on no machine.
    """

    path: Path
    folder: Path
    metadata: dict[str, Any]
    worker: int
    common_in: int
    lost: list[int]


def find_source(path: Path, peers: Peers, needs_all: bool = False) -> Source | None:
    """Agree on the checkpoint at `path` to load, and fetch missing files from other machines.

    All processes must call this function.

    Returns:
        The location of the files that this process loads. None if no machine has a checkpoint, or
        if `needs_all` is True and some worker's files are on no machine.
    """
    found = find(path)
    metadata = {} if found is None else found[1]
    if peers.has_one_group:
        peers.meet("load", 0)
        metadata = _newest(path, gather(metadata, peers.timeout_s))
    if not metadata:
        return None
    if metadata["format"] > FORMAT:
        raise UserError(
            f"{path} has format {metadata['format']}, but this version reads {FORMAT} at most;"
            " upgrade decentral"
        )
    folder = found[0] if found is not None and found[1] == metadata else parts_of(path, metadata)
    workers = range(metadata["workers"])
    number = peers.replica_groups.number
    local_parts = places_in(folder)

    def choose(complete: Collection[int]) -> tuple[int, int]:
        """Pick the workers to load the state and the common tensors from, preferring this disk."""
        local_first = sorted(complete, key=lambda w: not _places_of(metadata, w) <= local_parts)
        preferred = number % len(workers)
        worker = preferred if preferred in complete else next(iter(local_first), None)
        common_in = metadata.get("common_in", [0]) or [worker]
        common = next((w for w in local_first if w in common_in), None)
        if worker is None or common is None:
            raise UserError(
                f"{path} has the parts of the workers {sorted(complete)} only, of {len(workers)},"
                " and needs more; bring back the machines that saved it, or copy their folders"
            )
        return worker, common

    chosen = choose(workers)
    lost = []
    if peers.has_one_group and not all(
        gather(_places_of(metadata, *chosen) <= local_parts, peers.timeout_s)
    ):
        anywhere = {place for places in _gather(local_parts, peers) for place in places}
        complete = [worker for worker in workers if _places_of(metadata, worker) <= anywhere]
        if needs_all and len(complete) < len(workers):
            return None
        present = range(len(peers.replica_groups.workers))
        chosen = choose(complete)
        lost = [w for w in workers if w in present and w not in complete]
        if len(lost) == min(len(workers), len(present)):
            raise UserError(
                f"no machine has the parts of the workers {lost} of {path}; resume with at least"
                f" {complete[0] + 1} workers, or copy the folders of the machines that saved it"
            )
        _fetch(folder, _places_of(metadata, *chosen), peers)
    return Source(path, folder, metadata, *chosen, lost)


def _newest(path: Path, by_rank: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the newest checkpoint metadata in `by_rank`, or {} if no rank has a checkpoint.

    `by_rank` holds the contents of checkpoint.json that each rank sees at `path`. They can differ
    if a machine stopped during a save.
    """
    number = max((metadata.get("number", 0) for metadata in by_rank if metadata), default=0)
    newest = {r: a for r, a in enumerate(by_rank) if a and a.get("number", 0) == number}
    if not newest:
        return {}
    first = min(newest)
    for rank, metadata in newest.items():
        if metadata != newest[first]:
            raise UserError(
                f"all processes must load the same checkpoint, but rank {first} has one of step"
                f" {newest[first].get('steps', 'unknown')}, and rank {rank} another, of step"
                f" {metadata.get('steps', 'unknown')}; instead of {path}, give a folder that one"
                " call of save has written on all machines"
            )
    return newest[first]


def _places_of(metadata: Mapping[str, Any], *workers: int) -> set[Place]:
    """Return a (worker, process) pair for each process that `workers` had in a checkpoint."""
    processes = metadata["processes"]
    return {
        (w, p)
        for w in workers
        for p in range(processes if isinstance(processes, int) else processes[w])
    }


def _gather(places: set[Place], peers: Peers) -> list[list[Place]]:
    """All-gather each rank's set of (worker, process) pairs, and return one list per rank."""
    return [[(w, p) for w, p in of_rank] for of_rank in gather(sorted(places), peers.timeout_s)]


def _fetch(folder: Path, needed: set[Place], peers: Peers) -> None:
    """Copy the checkpoint files of the `needed` (worker, process) pairs from other ranks.

    Files already in `folder` are not copied, and each is sent once per disk. All processes must
    call this function.
    """
    rank = dist.get_rank()
    world = dist.group.WORLD
    assert world is not None, "torch.distributed is initialised"
    device = torch.device("cpu") if sends_from_host(world) else peers.model.parameters.device
    while True:
        having = _gather(places_in(folder), peers)  # also waits for the last round's transfers
        lacking = _gather(needed - places_in(folder), peers)
        if not any(lacking):
            return
        for place in sorted({place for places in lacking for place in places}):
            sender = next(r for r, places in enumerate(having) if place in places)
            receiver = next(r for r, places in enumerate(lacking) if place in places)
            worker = folder / f"worker-{place[0]}"
            files = worker / f"part-{place[1]}.safetensors", worker / f"process-{place[1]}.pt"
            for file in files:
                if rank == sender:
                    _send(file, receiver, device)
                elif rank == receiver:
                    _receive(file, sender, device)


def _send(path: Path, rank: int, device: torch.device) -> None:
    """Send the size of a file and then its contents to `rank`.

    A missing file is sent as size 0: a process with no tensors to save writes no tensor file.
    """
    size = path.stat().st_size if path.exists() else 0
    dist.send(torch.tensor([size], device=device), rank)
    if size:
        with path.open("rb") as file:
            while piece := file.read(PIECE_BYTES):
                dist.send(torch.frombuffer(bytearray(piece), dtype=torch.uint8).to(device), rank)


def _receive(path: Path, rank: int, device: torch.device) -> None:
    """Receive a file from `_send` on `rank`, and write it atomically."""
    header = torch.tensor([0], device=device)
    dist.recv(header, rank)
    if size := int(header):
        log.info("Rank %d sends %s, %.0f MB.", rank, path, size / 1e6)
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic(path) as file:
            for start in range(0, size, PIECE_BYTES):
                piece = header.new_empty(min(PIECE_BYTES, size - start), dtype=torch.uint8)
                dist.recv(piece, rank)
                file.write(piece.cpu().numpy().tobytes())
