"""Finds the float buffers that are queues, such as MoCo's keys, which must not be averaged.

On the same batch twice, a queue is written in a new place the second time, and what is written does
not depend on what was there. A running statistic fails at least one of these checks.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress

import torch
from torch import Tensor

from decentral.engines.data.batch_size import processes_of
from decentral.engines.experiment import Experiment
from decentral.tasks import Reader
from decentral.tasks.hooks import AFTER_STEP, Now
from decentral.training.model import trials
from decentral.training.model.flat_model import FlatModel
from decentral.training.model.module_pass import ModulePass
from decentral.training.step_hooks import call_hook

# A trial fills the buffers with a value that no pass is likely to write. A queue that shifts then
# also changes only in a growing part.
FILL, OTHER_FILL = 0.40625, 0.90625
TOLERANCE = 0.005  # a statistic keeps more than this of the difference between the two values

Passes = Callable[[Mapping[str, float], int], list[dict[str, Tensor]]]


def find_queues(experiment: Experiment, model: FlatModel) -> tuple[str, ...]:
    """Return the names of the queues, after a first pass of `model`."""
    has_hook = experiment.task.after_step is not None  # which that pass has not called
    names = [
        name
        for name, initial in model.buffers.views(model.b).items()
        if not name.endswith(("running_mean", "running_var")) and initial.numel() > 1
        if has_hook or _has_changed(model, name, initial)
    ]
    queues = []
    if names:
        with trials.optional(experiment.task):
            passes = _trial_passes(experiment, model)
            fills = dict.fromkeys(names, FILL)
            first, second = passes(fills, 2)
            for name in names:
                is_written = first[name] != FILL
                if is_written.any() and (second[name] != FILL)[~is_written].any():
                    (other,) = passes(fills | {name: OTHER_FILL}, 1)
                    if (other[name] - first[name])[is_written].abs().max() < TOLERANCE:
                        queues.append(name)
    return tuple(queues)


def _has_changed(model: FlatModel, name: str, initial: Tensor) -> bool:
    buffer = getattr(model.layer_of(name), name.rpartition(".")[2])
    if buffer is None or buffer.shape != initial.shape:
        return False
    return not buffer.to(initial.dtype).allclose(initial, rtol=0, atol=0, equal_nan=True)


def _trial_passes(experiment: Experiment, model: FlatModel) -> Passes:
    """Return a function that fills some buffers, and lists their values after each pass."""
    task, config = experiment.task, experiment.config
    sampler = experiment.data.sampler([0], local_rank=(0, processes_of(config)))
    batch = [part[0] for part in model.cast(Reader(task.train, sampler)(0))]
    module = ModulePass(model, task, config.gradient.autocast)

    def passes(fills: Mapping[str, float], count: int) -> list[dict[str, Tensor]]:
        buffers = {name: model.module.get_buffer(name).detach() for name in fills}
        before = {name: buffer.clone() for name, buffer in buffers.items()}
        results = []
        try:
            with trials.restoring_module(model, task), torch.no_grad():
                for name, buffer in buffers.items():
                    buffer.fill_(fills[name])
                for step in range(count):
                    trials.run_pass(model, lambda: module.loss(batch, sampler.seed(0)))
                    if task.after_step is not None:
                        with suppress(Exception):  # it may need the numbers of callbacks
                            call_hook(AFTER_STEP, model.module, Now(step, config.steps, 0, {}))
                    results.append({name: model.module.get_buffer(name).clone() for name in fills})
        finally:
            for name, buffer in buffers.items():
                buffer.copy_(before[name])
        return results

    return passes
