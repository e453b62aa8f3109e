"""Decides whether the simulator stacks its workers, and how it speeds up their passes."""

import enum
import functools

from decentral.engines.simulator.fast.recorded_pass import (
    runs_only_library_code,
)
from decentral.engines.simulator.fast.recurrent_layers import min_workers
from decentral.engines.simulator.pass_sizes import (
    free_bytes,
    has_convolutions,
    workers_at_once,
)
from decentral.engines.simulator.stacked_batches import StackedBatches
from decentral.engines.simulator.stacked_pass import StackedPass
from decentral.engines.simulator.stacking_check import (
    Obstacle,
    allows_background_passes,
    find_obstacle,
)
from decentral.tasks import Task
from decentral.tasks.data import in_memory, is_collated
from decentral.training.model.flat_model import FlatModel
from decentral.utils.messages import say_once


class Shortcut(enum.Enum):
    """The optimization in fast/ that the stacked passes of a run may use."""

    NONE = enum.auto()
    CUDA_GRAPH = enum.auto()  # launch all passes of a micro-batch as one graph
    THREADS = enum.auto()  # compute several chunks of workers in parallel
    REPLAY = enum.auto()  # record the operations of a pass, and replay them
    REPLAY_IF_SMALL = enum.auto()  # the same for a user's code, which must be checked regularly


def choose_shortcut(model: FlatModel, task: Task, cuda_graph: bool, has_own_step: bool) -> Shortcut:
    """Choose the optimization from the structure of the run, without a trial pass.

    `StackedGradient` describes the arguments.
    """
    # A hook's changes would reach neither a recording nor the threads' copies of the model.
    if task.hooks or is_collated(task.train):
        return Shortcut.NONE
    if model.device != "cpu":
        return Shortcut.CUDA_GRAPH if cuda_graph else Shortcut.NONE
    if has_convolutions(model):
        return Shortcut.THREADS
    if runs_only_library_code(task, model.module):
        return Shortcut.REPLAY
    # A user's code between the passes could change what a user's model reads.
    if in_memory(task.train) and not has_own_step:
        return Shortcut.REPLAY_IF_SMALL
    return Shortcut.NONE


def chunk_size(model: FlatModel, n: int, shortcut: Shortcut, autocast: str | None) -> int:
    """Return how many of `n` workers one pass computes, once `model` has its measured memory.

    Under autocast, a pass has a single worker: vmap splits a linear layer into a product and a sum,
    and autocast would round only the product.
    """
    if autocast is not None:
        return 1
    return workers_at_once(model, n, shortcut is Shortcut.REPLAY)


def first_obstacle(
    model: FlatModel, stacked: StackedPass, loader: StackedBatches, n: int, shortcut: Shortcut
) -> Obstacle | None:
    """Try the first pass, and return why the `n` workers need their own modules, or None.

    The measurements and findings of the trial are stored in `model`.
    """
    task = stacked.task
    if task.after_step is not None:
        return Obstacle("after_step needs the model of each worker", has_state=True)
    model.free_bytes = free_bytes(model.device)
    first = loader.trial_samples(n)
    model.takes_vmap = True
    chunk = functools.partial(chunk_size, model, n, shortcut, stacked.autocast)
    obstacle = find_obstacle(model, stacked, first, chunk)
    if not obstacle and stacked.autocast == "float16":
        obstacle = Obstacle("float16 needs a loss scale for each worker")
    if not obstacle and not _gains(model, task, chunk()):
        reason = "stacking would not make this model faster"
        obstacle = Obstacle(reason, has_state=bool(model.kept_activations))
    if obstacle:
        model.has_background_passes = allows_background_passes(model, stacked, first)
    elif stacked.autocast is not None:
        say_once("autocast rounds differently under vmap, so workers run one by one")
    return obstacle


def _gains(model: FlatModel, task: Task, chunk: int) -> bool:
    """Return whether passes of `chunk` workers are faster than a module for each worker.

    Convolutions on a CPU gain only through `ParallelPasses`, which supports neither collated
    batches nor kept activations.
    """
    if model.recurrent and chunk < min_workers(model.module):
        return False
    if is_collated(task.train) or model.kept_activations:
        return chunk > 1 and not (has_convolutions(model) and model.device == "cpu")
    return True
