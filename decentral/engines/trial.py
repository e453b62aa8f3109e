"""What preflight.py finds out by trying a task. The driver sends this to all workers."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from decentral.tasks.weights import Alignment


@dataclass(frozen=True)
class EvaluationPlan:
    """How a task is evaluated. evaluation/probe.py determines it before the first step.

    Attributes:
        batch_size: The number of samples in a batch.
        limits_memory: Whether a larger batch may not fit into memory.
        needs_grad: Whether the loss or a metric uses autograd.
        changes_state: Whether passes change the model or the loss, which must then be restored.
        needs_copies: Whether they may also write to the parameters.
        loss_trains: Whether the loss needs the outputs of the model's training mode.
        drops_last: Whether to leave out an incomplete last batch of the training samples.
        follows_count: Whether a scaled or masked mean is weighted by its number of targets.
        counts_rows: Whether the size of a batch is the length of its first axis, rather than its
            number of samples. These differ if a collator concatenates or transposes samples.
        metrics: The names of the metrics that are defined for the model's output.
        gathered: The metrics that are computed once, on the outputs of all batches.
        kept: Which leaves of the model's output are gathered.
        lists: The paths, within (output, target), of the lists with an entry per sample.
        means: For each averaged value that is no plain mean over batches, whether it has the
            loss's weights, and the exponent of its power mean.
        unmergeable: The metric objects that must see all batches in one process.
        on_cpu: The metric functions that fail on the GPU, such as scikit-learn's.
        entries: For a loss or metric that returns a dict, the names of its recorded entries.
        alignment: How the loss pairs a sequence's scores with its targets, if that is known.
        head: Which of the loss's cross entropies gives the default accuracy, counted from the
            last. It applies to several targets per sample, if there is no `alignment`.
        scores_positions: Whether the default accuracy counts several targets per sample.
        has_doubtful_accuracy: Whether the loss does not confirm the default accuracy.
        queues: The float buffers that are not averaged. The averaged model has the first worker's.
        warnings: Messages about results that may not be what the user expects.
        notes: Messages about the evaluation that require no action.
    """

    batch_size: int
    limits_memory: bool = False
    needs_grad: bool = False
    changes_state: bool = False
    needs_copies: bool = False
    loss_trains: bool = False
    drops_last: bool = False
    follows_count: bool = False
    counts_rows: bool = True
    metrics: tuple[str, ...] = ()
    gathered: tuple[str, ...] = ()
    kept: tuple[bool, ...] = ()
    lists: tuple[tuple[Any, ...], ...] = ()
    means: Mapping[str, tuple[bool, int]] = field(default_factory=dict)
    unmergeable: tuple[str, ...] = ()
    on_cpu: tuple[str, ...] = ()
    entries: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    alignment: Alignment | None = None
    head: int = 0
    scores_positions: bool = False
    has_doubtful_accuracy: bool = False
    queues: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()

    def expanded(self, metrics: Iterable[str]) -> list[str]:
        """Return the names of `metrics`, with its entries in place of each that returns a dict."""
        return [entry for name in metrics for entry in self.entries.get(name, [name])]

    @property
    def names(self) -> list[str]:
        """The names of all values of an evaluation, beginning with the loss."""
        return self.expanded(["loss", *self.metrics])


class Trial(NamedTuple):
    """The result of trying a task.

    Attributes:
        evaluation: How the task is evaluated.
        batch_s: The seconds of the first batch's forward and backward pass, or 0 if it has not run.
    """

    evaluation: EvaluationPlan
    batch_s: float = 0.0
