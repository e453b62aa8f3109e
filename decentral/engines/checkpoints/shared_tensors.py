"""Stores a tensor once if all workers have the same, such as the anchor or DiLoCo's outer state.

Each worker writes one piece of it to a second file, and reads all pieces at a resume. In the
worker's own file, the tensor is replaced by `{"shared": its SHA-256, "shape": its shape}`.
"""

import hashlib
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map, tree_unflatten

from decentral.engines.checkpoints.state_files import state_bytes
from decentral.errors import StorageError
from decentral.records.storage import StateStorage, Written
from decentral.utils.states import MAX_SHARING

MIN_BYTES = 2**16  # a smaller tensor is not worth further requests
SAMPLES, BLOCK_SIZE = 2**10, 2**22  # elements
Digests = dict[int, str]  # by the index of a tensor among the leaves of a state


def digests(state: Any, only: Collection[int] | None = None) -> Digests:
    """Hash the leaves `only` of `state`. By default, hash a sample of each large tensor."""
    found = {}
    for index, leaf in enumerate(tree_leaves(state)):
        is_large = isinstance(leaf, Tensor) and not leaf.is_sparse and leaf.nbytes >= MIN_BYTES
        if is_large and (only is None or index in only):
            values = leaf.detach().flatten()[:: leaf.numel() // SAMPLES if only is None else 1]
            digest = hashlib.sha256(str(leaf.dtype).encode())
            for block in values.split(BLOCK_SIZE):
                digest.update(block.contiguous().cpu().view(torch.uint8).numpy().data)
            found[index] = digest.hexdigest()
    return found


def in_common(by_worker: Sequence[Digests]) -> Digests:
    """Return the digests that all workers have, without those of often repeated tensors."""
    first, *others = by_worker
    counts = Counter(first.values())
    return {
        index: digest
        for index, digest in first.items()
        if others and all(o.get(index) == digest for o in others) and counts[digest] <= MAX_SHARING
    }


def split(state: Any, shared: Digests, files: list[str], own: str) -> tuple[Any, dict[str, Tensor]]:
    """Return `state` without the `shared` tensors, and their pieces for `own`, one of `files`."""
    leaves, structure = tree_flatten(state)
    pieces = {}
    for index, digest in shared.items():
        pieces[digest] = leaves[index].flatten().tensor_split(len(files))[files.index(own)]
        leaves[index] = {"shared": digest, "shape": [*leaves[index].shape]}
    return tree_unflatten(leaves, structure) | {"shared_files": files}, pieces


def file_bytes(state: Any, shared: Digests, workers: int) -> int:
    """Return the size of the tensors that `split` leaves to one of that number of `workers`."""
    leaves = tree_leaves(state)
    shared_bytes = state_bytes([leaves[index] for index in shared])
    return state_bytes(state) - shared_bytes + shared_bytes // workers


def read_state(storage: StateStorage, folder: str, name: str, files: Mapping[str, Written]) -> Any:
    """Read a state file with its shared tensors. Raise StorageError as `Storage.load` does."""
    state = storage.load(folder, name, files)
    if not isinstance(state, dict) or "shared_files" not in state:
        return state
    uses = Counter[str]()
    first_uses: dict[str, Tensor] = {}  # by digest

    def is_shared(node: Any) -> bool:
        return isinstance(node, dict) and node.keys() == {"shared", "shape"}

    def joined(node: Any) -> Any:
        if not is_shared(node):
            return node
        digest = node["shared"]
        uses[digest] += 1
        if uses[digest] > MAX_SHARING:  # a forged file could exhaust the memory
            raise ValueError
        if digest in first_uses:
            return first_uses[digest].view(node["shape"]).clone()
        first_uses[digest] = torch.cat([part.pop(digest) for part in parts])  # frees the pieces
        return first_uses[digest].view(node["shape"])

    try:
        parts = [storage.load(folder, n, files) for n in dict.fromkeys(state.pop("shared_files"))]
        return tree_map(joined, state, is_leaf=is_shared)
    except (AttributeError, LookupError, TypeError, ValueError, RuntimeError) as error:
        raise StorageError(f"{name} does not match the shared tensors") from error
