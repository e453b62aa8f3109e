"""Makes small models take the paths of large ones, and fills memory without values with NaN."""

import importlib
import sys

import torch

from decentral.network.transport import Transport
from decentral.training.model.module_gradient import ModuleGradient

# The sizes at which the code changes its path. Limits of what it supports are not lowered.
THRESHOLDS = {
    "training.model.module_gradient": {"LARGE_BYTES": 1},
    "training.model.gradient_buckets": {"MIN_BUCKET_BYTES": 1, "MAX_BUCKET_BYTES": 64},
    "training.range_step": {"ALIGNMENT": 8},
    "core.norms": {"MAX_DIRECT_SIZE": 8, "BLOCK_SIZE": 4},
    "core.measurements": {"MAX_TEMPORARY_SIZE": 8},
    "training.freed_memory": {"MAX_GARBAGE_BYTES": 1},
    "core.comm": {"BLOCK_BYTES": {"cpu": 64}},
    "core.averaging.checksums": {"BLOCK_SIZE": 8},
    "network.transport": {"MAX_POSTED_BYTES": 64},
    "core.stacked": {"MIN_ROW_BYTES": 1, "WHOLE_BYTES": 1},
    "network.relay": {"MIN_PIECE_BYTES": 16, "MAX_PIECE_BYTES": 64},
    "network.gossip": {
        "GOSSIP_PIECE_BYTES": 32,
        "MIN_SMALL_PIECE_BYTES": 16,
        "MAX_SMALL_PIECE_BYTES": 64,
        "MIN_BLOCK_BYTES": 32,
    },
    "network.tcp.messages": {"MIN_BYTES": 16},
    "topology.timing.tcp": {"SHARD_PIECE_BYTES": 32},
    "engines.experiment": {"MIN_LARGE_PARAMETERS": 1, "MIN_SKETCHED_PARAMETERS": 1},
    "engines.evaluation.averaged_model": {"MIN_COSTLY_SIZE": 1},
    "engines.evaluation.scoring": {"PASS_BYTES": 1, "MAX_PASS_SIZE": 1},
    "engines.simulator.pass_sizes": {"PASS_BYTES": {"cpu": 1}, "RECORDED_BYTES": 1},
    "engines.simulator.fast.background_passes": {"MIN_BYTES": 0},
    "engines.checkpoints.shared_tensors": {"MIN_BYTES": 32, "SAMPLES": 2, "BLOCK_SIZE": 8},
    "engines.cluster.shipping": {"MIN_PIECE_BYTES": 2**12, "MIN_STORED_BYTES": 1},
    "engines.cluster.pieces": {"PIECE_BYTES": 128},
    "tasks.checks.fingerprint": {"MAX_DATA_VALUES": 16, "MAX_MODEL_VALUES": 4},
    "tasks.sampling.data_order": {"BLOCK_SAMPLES": 8},
    "utils.states": {"BLOCK_BYTES": 64},
}


def apply(set_attribute=setattr):
    """Change this process. A test passes `monkeypatch.setattr`, and calls `undo` at its end."""
    owners = {path: importlib.import_module(f"decentral.{path}") for path in THRESHOLDS}
    modules = [module for name, module in sys.modules.items() if name.startswith("decentral.")]
    for path, lowered in THRESHOLDS.items():
        for name, value in lowered.items():
            old = getattr(owners[path], name)
            for module in modules:  # some import the threshold by name
                if vars(module).get(name) is old:
                    set_attribute(module, name, value)

    torch.use_deterministic_algorithms(True, warn_only=True)  # fills the results of torch.empty
    prepare, pooled = ModuleGradient._prepare_gradients, Transport._memory

    def prepare_stale(gradient):
        gradient.memory.fill_(torch.nan)
        prepare(gradient)

    def pooled_stale(*arguments):
        memory = pooled(*arguments)
        memory.view(torch.uint8).fill_(255)  # NaN in each float type
        return memory

    set_attribute(ModuleGradient, "_prepare_gradients", prepare_stale)
    set_attribute(Transport, "_memory", pooled_stale)


def undo():
    torch.use_deterministic_algorithms(False)
