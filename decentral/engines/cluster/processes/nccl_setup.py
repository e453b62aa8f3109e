"""Prepares a worker's process for NCCL. `ProcessActor` calls this before NCCL starts."""

import os

import ray
from ray._private.worker import global_worker

VISIBLE = "CUDA_VISIBLE_DEVICES"


def show_gpus_of_node() -> None:
    """Make all of Ray's GPUs on this node visible to this process, with its own GPUs first.

    Ray shows a process only its own GPUs. NCCL then cannot ask CUDA whether two GPUs have peer
    access, assumes that they do, and fails on machines where they do not. Both ends must see each
    other, and a worker may join later, so the GPUs of the current workers are not enough.

    NCCL identifies GPUs by their bus id, so the order may differ between processes. With the own
    GPU first, "cuda" and "cuda:0" remain that GPU in every thread, also in the user's code.
    CUDA reads the variable only once, so call this before it starts.
    """
    own = os.environ.get(VISIBLE, "").split(",")
    at_start = _devices_at_start()
    if at_start is None or {*own} != {*map(str, ray.get_gpu_ids())}:  # not NVIDIA, or not Ray's
        return
    here = ray.get_runtime_context().get_node_id()
    count = next(int(node["Resources"]["GPU"]) for node in ray.nodes() if node["NodeID"] == here)
    gpus = map(str, (at_start.get("GPU") or range(count))[:count])
    os.environ[VISIBLE] = ",".join(dict.fromkeys([*own, *gpus]))


def restore_visible_gpus() -> None:
    """Reset CUDA_VISIBLE_DEVICES to the value with which Ray was started on this node."""
    gpus = (_devices_at_start() or {}).get("GPU")
    if gpus is None:
        os.environ.pop(VISIBLE, None)
    else:
        os.environ[VISIBLE] = ",".join(gpus)


def _devices_at_start() -> dict[str, list[str] | None] | None:
    """Return the visible devices at Ray's start, by resource. Only a private attribute has them."""
    return getattr(global_worker, "original_visible_accelerator_ids", None)


def order_communicators() -> None:
    """Make NCCL start the kernels of all its communicators in the order of the host's calls.

    A process that uses NCCL both within its worker and between workers could otherwise deadlock.
    All processes must make these calls in one order, and never from two threads at once.
    Before CUDA 12.3, the communicators then take turns instead of overlapping.
    """
    os.environ["NCCL_LAUNCH_ORDER_IMPLICIT"] = "1"
