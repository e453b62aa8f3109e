"""Private names of torch and Ray: few files use them, and tricks for speed work without them."""

import ast
import importlib
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import decentral
from decentral.errors import RunError, set_existing
from decentral.training.optim.without_compiler import without_compiler
from tests.helpers.runs import same_model

PACKAGE = Path(decentral.__file__).parent
# Each file, with what it needs them for.
ALLOWED = {
    "algorithms/validation.py": "the base class of norms",
    "engines/cluster/processes/draining.py": "nodes that are about to shut down, with a fallback",
    "engines/cluster/processes/local_head.py": "starts a cluster that only this user can reach",
    "engines/cluster/processes/nccl_setup.py": "the GPUs that Ray was given, with a fallback",
    "engines/cluster/processes/ray_cluster.py": "keeps our signal handlers, with a fallback",
    "config/user_code.py": "the documented `sys._current_frames`, for the line of a stalled worker",
    "network/codecs/chunks.py": "copies many tensors at once",
    "engines/checkpoints/shared_tensors.py": "pytree",
    "engines/checkpoints/state_files.py": "pytree",
    "engines/evaluation/averaged_model.py": "the base class of BatchNorm",
    "engines/evaluation/means.py": "pytree",
    "engines/evaluation/outputs.py": "pytree",
    "wrapper/hf.py": "the folder of a trial of the Trainer, and its random states",
    "wrapper/trainers/trl_metrics.py": "the metrics that TRL has not logged yet",
    "wrapper/lightning/callback.py": "parts of Lightning's loop that callbacks do not reach",
    "wrapper/lightning/checks.py": "the same",
    "wrapper/lightning/position.py": "the same",
    "wrapper/lightning/sigterm.py": "the same",
    "network/agreement.py": "the default store",
    "network/tcp/groups.py": "groups of our own, with several connections",
    "network/transport.py": "starts messages together, as NCCL needs",
    "records/loggers/tensorboard.py": "hyperparameters in the run's own file",
    "tasks/batches/nests.py": "the documented `_make` of named tuples",
    "utils/states.py": "pytree",
    "cli/tools/profile/hooks.py": "the parameters of the older FSDP",
    "training/model/changed_values.py": "the hooks of parameters",
    "training/model/flat_model.py": "copies many tensors or shards; non-persistent buffers",
    "training/recovery.py": "pytree",
    "training/model/module_copies.py": "the hooks of parameters",
    "training/model/module_gradient.py": "scales many tensors at once",
    "training/model/shared_weights.py": "the documented saved tensors of a node, and a view's base",
    "training/shaped_optimizer.py": "pytree",
    "training/optim/lamb.py": "updates many tensors at once, as torch's optimizers do",
    "training/optim/without_compiler.py": "a trick for speed, with a fallback",
    "engines/simulator/pass_sizes.py": "the base class of convolutions",
    "engines/simulator/fast/recording.py": "a trick for speed, with a fallback",
    "engines/simulator/fast/replay.py": "a trick for speed, with a fallback",
    "tasks/sampling/prepared.py": "what `get_worker_info` returns to a `worker_init_fn`",
    "inspection/snapshot.py": "notices writes into large tensors",
    "wrapper/accelerated.py": "what an Accelerator saves",
    "wrapper/saving/state.py": "pytree",
    "wrapper/core/backward.py": "runs code at the end of a backward pass, as DDP and FSDP do",
    "wrapper/peers/mean_gradient.py": "the version of a gradient",
    "wrapper/core/collectives.py": "counts the collectives of each group",
    "wrapper/core/ddp.py": "turns DDP off",
    "training/model/buffer_caches.py": "the version of a buffer",
    "wrapper/core/model.py": "shards, and buffers that are not persistent",
    "wrapper/optimizer.py": "tells Lightning from a GradScaler by the caller's frame",
    "wrapper/core/state.py": "reaches the process in which `async_save` writes",
    "wrapper/core/strategy.py": "unscales gradients",
    "wrapper/site/schedule.py": "resets a scheduler and its parts",
    "wrapper/site/buffers.py": "buffers that are not persistent",
    "wrapper/site/departure.py": "an exit hook that runs while executors still work",
    "wrapper/site/weights.py": "the version of a parameter",
    "wrapper/core/user_optimizers.py": "the optimizer of Lightning",
}
# The functions that take the name of an attribute as their second argument, or as a keyword.
BY_NAME = ("getattr", "hasattr", "setattr", "require_attribute", "set_existing", "replaced.add")


def is_private(name):
    return re.match("_[a-zA-Z]", name) is not None


def private_names(tree, own):
    """Those that a module imports from torch or Ray, or uses on an object of a foreign class."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module.startswith(("torch", "ray")):
            yield from filter(is_private, [*node.module.split("."), *(a.name for a in node.names)])
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):  # a module's name
            yield from re.findall(r"^(?:torch|ray)\.(?:\w+\.)*(_[a-zA-Z]\w*)", node.value)
        elif isinstance(node, ast.Attribute) and is_private(node.attr) and node.attr not in own:
            if ast.unparse(node.value) not in ("self", "super()"):
                yield node.attr
        elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith(BY_NAME):
            named = [getattr(argument, "value", None) for argument in node.args[1:2]]
            for name in [*named, *(keyword.arg for keyword in node.keywords)]:
                if isinstance(name, str) and is_private(name) and name not in own:
                    yield name


def defined_names(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(getattr(node, "ctx", None), ast.Store):
            if isinstance(node, ast.Name):
                yield node.id
            elif isinstance(node, ast.Attribute) and ast.unparse(node.value) == "self":
                yield node.attr


@pytest.mark.slow
def test_only_these_files_use_private_names():
    trees = {path: ast.parse(path.read_text()) for path in PACKAGE.rglob("*.py")}
    public = {"_replace", "_asdict", "_fields", "_exit", "_repr_mimebundle_"}
    found = {
        path
        for path, tree in trees.items()
        if any(private_names(tree, {*defined_names(tree), *public}))
    }
    assert sorted(str(path.relative_to(PACKAGE)) for path in found) == sorted(ALLOWED)


@pytest.mark.slow
def test_private_attributes_of_other_libraries_are_assigned_with_a_check():
    """A plain assignment would succeed after a rename, and have no effect."""
    unchecked = set()
    for path in PACKAGE.rglob("*.py"):
        tree = ast.parse(path.read_text())
        own = {*defined_names(tree)}
        for node in ast.walk(tree):
            is_assigned = isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
            if is_assigned and is_private(node.attr) and node.attr not in own:
                unchecked.add(f"{path.relative_to(PACKAGE)}: {ast.unparse(node.value)}")
    assert unchecked == {"network/tcp/groups.py: options"}  # a C++ object, which refuses new names


def test_a_renamed_attribute_is_an_error_and_nothing_is_assigned():
    settings = SimpleNamespace(kept=1)
    with pytest.raises(RunError, match="requires the attribute _gone of SimpleNamespace"):
        set_existing(settings, kept=2, _gone=3)
    assert vars(settings) == {"kept": 1}


@pytest.mark.slow
def test_without_the_names_that_replay_needs_a_run_is_the_same(quick, monkeypatch, caplog):
    monkeypatch.setattr("decentral.engines.simulator.fast.recorded_pass.CALLS_BEFORE", 2)
    expected = decentral.run(quick)
    for name in [name for name in sys.modules if name.endswith((".recording", ".replay"))]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.delattr(
        importlib.import_module("torch.utils._python_dispatch"), "TorchDispatchMode"
    )
    with caplog.at_level("INFO", "decentral"):
        assert same_model(decentral.run(quick), expected)
    assert "passes cannot be recorded: cannot import name 'TorchDispatchMode'" in caplog.text


def test_without_the_names_of_its_hooks_an_optimizer_is_torchs_own(monkeypatch):
    assert without_compiler.__wrapped__(torch.optim.SGD) is not torch.optim.SGD
    monkeypatch.delattr(sys.modules["torch.optim.optimizer"], "_global_optimizer_pre_hooks")
    assert without_compiler.__wrapped__(torch.optim.SGD) is torch.optim.SGD


@pytest.mark.slow
def test_the_contributors_guide_lists_every_file_with_a_function_mode():
    page = (PACKAGE.parent / "CONTRIBUTING.md").read_text().partition("## Patches and function")[2]
    mode = re.compile(r"^class \w+\(Torch(Function|Dispatch)Mode\)", re.MULTILINE)
    files = [path for path in PACKAGE.rglob("*.py") if mode.search(path.read_text())]
    assert files
    assert [path for path in files if f"`{path.relative_to(PACKAGE)}`" not in page] == []
