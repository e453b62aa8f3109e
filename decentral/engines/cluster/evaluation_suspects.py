"""Finds samples that kill the workers of an evaluation. poison_samples.py does so for training.

Before each batch, a process writes its `Position` to the driver's store. If the process dies, these
samples are suspects, and the next worker reads them one by one. A second death confirms the
suspicion, and a complete evaluation of their set clears it.
"""

import json
from collections.abc import Iterable
from typing import NamedTuple

from decentral.engines.cluster.poison_samples import list_samples
from decentral.engines.experiment import Experiment

TEST, TRAIN = "eval", "train"  # the names of these sets in `scorings_of`


class Position(NamedTuple):
    """The `samples` of the set `name` that a process is reading in the driver's `request`."""

    request: int
    name: str
    samples: list[int]

    def encode(self) -> str:
        return json.dumps(self)

    @classmethod
    def decode(cls, text: str) -> Position:
        return cls(*json.loads(text))


def position_key(worker: int, process: int) -> str:
    """Return the key of a process's position in the store. Its value is empty between requests."""
    return f"evaluation/position/{worker}/{process}"


class EvaluationSuspects:
    """Tracks the samples on which workers have died in evaluations.

    Attributes:
        samples: The suspects, by the name of their set.
        confirmed: The sets whose suspects have killed a second worker.
        completed: The sets that have been evaluated completely at least once.
    """

    def __init__(self, experiment: Experiment):
        self.samples: dict[str, set[int]] = {}
        self.confirmed: set[str] = set()
        self.completed: set[str] = set()
        self._sources = {TEST: "test", TRAIN: "training"}  # the data that a set's samples index
        if experiment.split.validation is not None:
            self._sources["validation"] = "training"

    def note_deaths(self, positions: Iterable[Position]) -> None:
        """Add the positions of the workers that died in one request.

        Simultaneous deaths count once, because a preemption often hits several workers.
        """
        read: dict[str, set[int]] = {}
        for position in positions:
            read.setdefault(position.name, set()).update(position.samples)
        for name, samples in read.items():
            earlier = self.samples.get(name, set())
            if samples & earlier:
                self.samples[name] = samples & earlier
                self.confirmed.add(name)
            else:
                self.samples[name] = samples | earlier

    def note_complete(self, name: str) -> None:
        """Note that all samples of the set `name` have been evaluated without a death."""
        self.samples.pop(name, None)
        self.confirmed.discard(name)
        self.completed.add(name)

    def describe(self, name: str) -> str:
        """Name the suspects of the set `name`, and say what to do."""
        source = self._sources.get(name, name)
        samples = f"{source} samples: {list_samples(sorted(self.samples[name]))}"
        if name in self.confirmed:
            return (
                f"two workers died in an evaluation of the same {samples}. Correct or remove them"
            )
        return (
            f"a worker died in an evaluation of these {samples}. This may be a coincidence; check"
            " whether reading them kills a process"
        )

    @property
    def suspicion(self) -> str | None:
        """Names all suspects. None if there are none."""
        return "; ".join(map(self.describe, self.samples)) or None
