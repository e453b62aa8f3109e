"""Finds the parameters that get no gradient, such as a backbone under `torch.no_grad()`.

torch's optimizers skip such a parameter. In a flat vector its gradient is 0, so weight decay
shrinks it. The first batches cannot show that it will never get a gradient, so the run only warns.
"""

import re
from collections.abc import Collection, Iterator
from functools import partial

from torch import Tensor, nn

from decentral.engines.experiment import Experiment
from decentral.tasks import Reader
from decentral.tasks.task import WithLoss
from decentral.training.model import trials
from decentral.training.model.flat_model import FlatModel
from decentral.training.model.module_pass import ModulePass
from decentral.training.optim.parameter_groups import decayed_names

BATCHES, BATCHES_IF_LARGE = 12, 3  # a batch may skip some experts or layers by chance
MAX_LISTED = 3


def unused_names(model: FlatModel, reached: Collection[Tensor]) -> set[str]:
    """Return the names of the trained parameters that a pass has not `reached`.

    Call this right after the pass, because FSDP replaces parameters in the next forward pass.
    """
    names = model.parameters.shapes
    return {name for name in names if model.module.get_parameter(name) not in reached}


def decay_warning(
    experiment: Experiment, model: FlatModel, unused: set[str], processes: int
) -> str | None:
    """Return a warning if weight decay applies to parameters that get no gradient.

    Args:
        experiment: The experiment to check.
        model: The copy of its model on which the first batch was tried.
        unused: The `unused_names` of that batch.
        processes: The number of processes that share a batch.
    """
    task, config = experiment.task, experiment.config
    if not unused:
        return None
    unused = unused & decayed_names(config.optimizer, task.model)
    module = ModulePass(model, task, config.gradient.autocast)
    sampler = experiment.data.sampler([0], local_rank=(0, processes))
    read = Reader(task.train, sampler)
    with trials.optional(task):
        for micro in range(1, BATCHES_IF_LARGE if experiment.is_large else BATCHES):
            if not unused:
                break
            batch = [part[0] for part in model.cast(read(micro))]
            norms = trials.run_pass(model, partial(module.loss, batch, sampler.seed(micro))).norms
            unused &= unused_names(model, norms)
    if not unused:
        return None
    prefix = "" if isinstance(task.model, WithLoss) else "model."
    names = [prefix + name for name in _largest_parts(task.model, unused)]
    lines = [re.sub(r"\.(\d+)\b", r"[\1]", name) + ".requires_grad_(False)" for name in names]
    others = f", and likewise {len(lines) - MAX_LISTED} more" if len(lines) > MAX_LISTED else ""
    return (
        f"{names[0]} gets no gradient from the first batches. A plain loop would leave it"
        " unchanged, but here weight decay shrinks it, and may erase it. Unless it trains later,"
        f" freeze it: {'; '.join(lines[:MAX_LISTED])}{others}"
    )


def _largest_parts(model: nn.Module, unused: Collection[str]) -> Iterator[str]:
    """Yield the largest modules whose trainable parameters are all `unused`, or else parameters."""
    trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
    used = {parameter for name, parameter in trained.items() if name not in unused}
    found = set()
    for name in filter(unused.__contains__, trained):
        words = name.split(".")
        paths = (".".join(words[:count]) for count in range(1, len(words)))
        whole = (path for path in paths if used.isdisjoint(model.get_submodule(path).parameters()))
        if (part := next(whole, name)) not in found:
            found.add(part)
            yield part
