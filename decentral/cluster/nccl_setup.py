"""Prepares a worker's process for NCCL. `ProcessActor` calls this before CUDA starts."""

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
    """
    own = os.environ.get(VISIBLE, "").split(",")
    # Only this private attribute has the devices with which Ray was started on the node.
    at_start = getattr(global_worker, "original_visible_accelerator_ids", None)
    if at_start is None or {*own} != {*map(str, ray.get_gpu_ids())}:  # not NVIDIA, or not Ray's
        return
    here = ray.get_runtime_context().get_node_id()
    count = next(int(node["Resources"]["GPU"]) for node in ray.nodes() if node["NodeID"] == here)
    gpus = map(str, (at_start.get("GPU") or range(count))[:count])
    os.environ[VISIBLE] = ",".join(dict.fromkeys([*own, *gpus]))
