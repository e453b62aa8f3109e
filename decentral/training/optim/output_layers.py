"""Finds the matrices that produce a model's output, in the autograd graph of one batch.

`hidden_matrices` guesses the output layer from the order of the modules, which can be wrong.
"""

from collections.abc import Collection
from typing import Any

from torch import Tensor, nn

from decentral.config.schema import Config
from decentral.tasks import Task
from decentral.training.model import trials
from decentral.training.model.gradients import autograd_nodes, reachable_nodes
from decentral.training.optim.parameter_groups import chosen_matrices, trained_by_name

Node = Any  # of the autograd graph


def output_layer_warnings(task: Task, shard: Tensor, config: Config) -> list[str]:
    """Return a warning if `optimizer.matrices` would train an output layer that nobody named."""
    chosen = config.optimizer
    if chosen.matrices is None or chosen.matrices.params is not None:
        return []
    names: list[str] = []
    with trials.optional(task):
        trial = trials.cpu_copy(task.model, config.gradient.autocast)
        [forward] = trials.first_losses(task, trial, shard, trials.MIN_SAMPLES, config)
        last = _last_matrices(forward(), trial.module) & chosen_matrices(chosen, trial.module)
        names = [name for name, p in trained_by_name(trial.module).items() if id(p) in last]
    if not names:
        return []
    return [
        f"optimizer.matrices trains {', '.join(names)}, after which no other trainable matrix comes"
        " in the forward pass, but it is meant for hidden layers; name the hidden layers in"
        " optimizer.matrices.params"
    ]


def _last_matrices(loss: Tensor, model: nn.Module) -> set[int]:
    """Return the ids of the matrices of `model` whose result passes through no other matrix."""
    matrices = {id(p) for p in model.parameters() if p.dim() == 2}
    used, inputs = set(), []
    for node in autograd_nodes(loss):
        if len(operands := _operands(node)) > 1:
            found = [_matrix_of(operand, matrices) for operand in operands]
            if any(found):
                used.update(found)
                inputs += [o for o, matrix in zip(operands, found, strict=True) if not matrix]
    return used - {id(getattr(node, "variable", None)) for node in reachable_nodes(inputs)}


def _matrix_of(node: Node, matrices: Collection[int]) -> int | None:
    """Return the id of the matrix if `node` is that parameter, or its transpose, cast or view."""
    while node is not None and len(operands := _operands(node)) == 1:
        if "Embedding" in node.name():  # the rows that it looks up are activations
            return None
        node = operands[0]
    parameter = id(getattr(node, "variable", None))
    return parameter if parameter in matrices else None


def _operands(node: Node) -> list[Node]:
    """Return the nodes of an operation's inputs, with None for those that need no gradient."""
    return [operand for operand, _ in node.next_functions]
