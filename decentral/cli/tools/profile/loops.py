"""Detects the kind of a training loop, and generates the code that adds a method to it."""

import inspect
import math
import sys
from collections.abc import Sequence
from typing import Any, NamedTuple

from decentral.cli.tools.plan.candidates import Candidate
from decentral.cli.tools.profile.measurements import Kind, Loop, Measurements
from decentral.errors import set_existing
from decentral.wrapper.replaced import Replaced
from decentral.wrapper.trainers.trl_metrics import LocalMetrics

# (package, class) -> kind of loop, for classes that are on the call stack during a forward pass.
CALLERS: dict[tuple[str, str], Kind] = {
    ("transformers", "Trainer"): "transformers",
    ("lightning", "Trainer"): "lightning",
    ("pytorch_lightning", "Trainer"): "lightning",
    ("lightning", "_FabricModule"): "fabric",
    ("lightning_fabric", "_FabricModule"): "fabric",
}
# The argument of `compress_gradients` in each kind of loop, and the place of the call. In a
# framework, `wrap` and the callbacks go to the same place.
HOOK_PLACES: dict[Kind, tuple[str, str]] = {
    "plain": ("model", "after model = DistributedDataParallel(...)"),
    "transformers": ("trainer", "before trainer.train()"),
    "accelerate": ("model", "after accelerator.prepare"),
    "lightning": ("trainer", "before trainer.fit()"),
    "fabric": ("model", "after fabric.setup"),
}


class Trainer(NamedTuple):
    """The framework that runs the loop. `instance` is its object, if one is on the call stack."""

    kind: Kind
    instance: Any = None


class Change(NamedTuple):
    """Lines of code, and where in the script they belong."""

    where: str
    lines: list[str]


def find_trainer() -> Trainer:
    """Identify the framework that called the current forward pass, without importing any."""
    frame = inspect.currentframe()
    while frame is not None:
        caller, frame = frame.f_locals.get("self"), frame.f_back
        for base in type(caller).__mro__:
            if kind := CALLERS.get((base.__module__.partition(".")[0], base.__name__)):
                return Trainer(kind, caller)
    state = sys.modules.get("accelerate.state")
    return Trainer("accelerate" if state is not None and state.is_initialized() else "plain")


def loop_of(trainer: Trainer, steps: int | None, optimizers: int, has_scaler: bool) -> Loop:
    """Build the description of the script's training loop.

    Args:
        trainer: The framework that runs the loop.
        steps: The total number of steps, or None to read it from the trainer.
        optimizers: The number of optimizers that the loop steps.
        has_scaler: Whether the loop uses a GradScaler.
    """
    planned = 0
    if trainer.kind == "transformers":
        planned = trainer.instance.state.max_steps
    elif trainer.kind == "lightning":
        planned = trainer.instance.estimated_stepping_batches
    known = int(planned) if 0 < planned < math.inf else None
    return Loop(trainer.kind, steps or known, optimizers, has_scaler)


def check_trainer(trainer: Trainer, worker_ranks: Sequence[int]) -> None:
    """Raise UserError if decentral's callback would refuse the trainer's settings."""
    if trainer.kind == "lightning":
        from decentral.wrapper.lightning import checks  # which imports Lightning

        checks.check_trainer(trainer.instance, is_site=False)
        checks.check_optimizers(trainer.instance, trainer.instance.lightning_module)
        checks.check_batch_norms(trainer.instance.lightning_module, worker_ranks)


def stop_messages(trainer: Trainer) -> None:
    """Disable a trainer's per-step collectives, as decentral's callback would."""
    if trainer.kind == "transformers":
        set_existing(trainer.instance.args, average_tokens_across_devices=False)
        LocalMetrics.of(trainer.instance, Replaced())
    elif trainer.kind == "lightning":
        from decentral.wrapper.lightning.sigterm import stop_broadcasts  # which imports Lightning

        stop_broadcasts(trainer.instance, Replaced())


def name_of_wrapped(loop: Loop) -> str:
    """Return the variable name that the suggested code gives to the result of `wrap`."""
    # With a GradScaler, Accelerate and Fabric must wrap that result again, so it needs a new name.
    return "averaging" if loop.has_scaler and loop.kind != "plain" else "optimizer"


def changes(measured: Measurements, candidate: Candidate) -> list[Change]:
    """Return the code to add to the script so that it trains with `candidate`."""
    loop = measured.loop
    target, where = HOOK_PLACES[loop.kind]
    if candidate.bits is not None:
        call = f"decentral.compress_gradients({target}, bits={candidate.bits})"
        return [Change(where, ["import decentral", call])]
    options = candidate.options
    before = []
    arguments = ", ".join([f'"{candidate.method}"', *(f"{k}={v!r}" for k, v in options.items())])
    if measured.processes > 1:  # DDP stays inside each machine
        shape = measured.machines, measured.processes
        mesh = f'init_device_mesh("{measured.device}", {shape}, mesh_dim_names=("worker", "shard"))'
        before = ["from torch.distributed.device_mesh import init_device_mesh"]
        if loop.kind == "lightning":  # its process group is not open yet
            before += ["def mesh():", f'    return {mesh}["worker"]']
        else:
            before += [f'mesh = {mesh}["worker"]']
        arguments += ", mesh=mesh"
    if loop.kind == "transformers":
        add = f"trainer.add_callback(decentral.hf.Average({arguments}))"
        return [Change(where, ["import decentral.hf", *before, add])]
    if loop.kind == "lightning":
        # Not at the end: the callbacks that save checkpoints must stay the last.
        add = f"trainer.callbacks.insert(0, decentral.lightning.Average({arguments}))"
        return [Change(where, ["import decentral.lightning", *before, add])]
    user_optimizers = "optimizer"
    if loop.optimizers > 1:
        user_optimizers = f"[{', '.join(f'optimizer{n + 1}' for n in range(loop.optimizers))}]"
    name = name_of_wrapped(loop)
    after = []
    if loop.kind == "plain":
        where = "after DDP and the optimizer are made"
    elif loop.has_scaler:
        where += " of the model, but leave the optimizer out of that call"
        prepare = "accelerator.prepare" if loop.kind == "accelerate" else "fabric.setup_optimizers"
        after = [f"optimizer = {prepare}({name})"]
    if loop.optimizers > 1:
        where += ", and then call only optimizer.step()"
    wrap = f"{name} = decentral.wrap(model, {user_optimizers}, {arguments})"
    return [
        Change(where, ["import decentral", *before, wrap, *after]),
        Change("after the loop, on every process, before you save", [f"{name}.average()"]),
    ]
