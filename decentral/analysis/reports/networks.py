"""Build the pictures of a report's topologies, including each worker's share of the data."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from decentral import topology as topologies
from decentral.analysis.results.groups import Group
from decentral.errors import UserError
from decentral.topology.draw import Picture, picture
from decentral.utils.messages import say

MAX_PICTURES = 8
MAX_WORKERS = 128
MAX_HISTOGRAMS = 32  # with more workers, the class histograms are omitted
MAX_CLASSES = 30
SAME_SPLIT = ("task.batch_size", "task.sampling", "task.model")  # keys that leave the split as is


@dataclass(frozen=True)
class Network:
    """A topology as shown in a report.

    Attributes:
        picture: Layout of the workers and links.
        title: Name of the topology and number of workers.
        caption: Explanation of the picture's elements.
        held: For each worker, a tooltip with its name and its samples per class.
        groups: Labels of the groups that use this topology.
    """

    picture: Picture
    title: str
    caption: str
    held: list[str]
    groups: list[str]


def networks(groups: Sequence[Group], *, runs_code: bool = False) -> list[Network]:
    """Build a picture for each distinct combination of topology and data split.

    Args:
        groups: The groups in the report.
        runs_code: Whether to call the topology functions that the configs name. These may be
            untrusted code.
    """
    kinds: dict[str, list[Group]] = {}
    for group in groups:
        shown = {
            key: value
            for key, value in group.config.items()
            if key.startswith(("workers", "topology.", "task.", "network.file"))
            and not key.startswith(SAME_SPLIT)
        }
        if group.shown[0].config.topology is not None:
            kinds.setdefault(repr(sorted(shown.items())), []).append(group)
    if len(kinds) > MAX_PICTURES:
        say(f"only {MAX_PICTURES} of {len(kinds)} topologies have a picture")
    result = []
    for same in list(kinds.values())[:MAX_PICTURES]:
        try:
            result.append(network(same, runs_code))
        except UserError as error:
            say(f"the topology of {same[0].label} has no picture: {error}")
    return result


def network(groups: Sequence[Group], runs_code: bool) -> Network:
    """Build the picture of the topology and data split that all runs in `groups` share.

    The data split shown is that of the first seed. `runs_code` allows calling a user-defined
    topology function.

    Raises:
        UserError: If there are too many workers, a graph file no longer exists, or the topology is
            a function and `runs_code` is false.
    """
    run = groups[0].shown[0]
    config = run.config
    n = config.workers
    if n > MAX_WORKERS:
        raise UserError(f"it has {n} workers, more than {MAX_WORKERS}")
    chosen = config.topology
    cluster = config.network.file
    assert chosen is not None
    if ":" in (chosen.name or "") and not runs_code:
        raise UserError("a function defines it, and a report does not run the code of its runs")
    for file in (chosen.file, cluster):
        if file is not None and not Path(file).is_file():
            raise UserError(f"{Path(file).name} no longer exists")
    # The picture does not show mixing weights, so the defaults suffice.
    topology = topologies.build(n, chosen.name, chosen.file, **chosen.options)
    classes, counts = run.labels or ((), None)
    has_bars = n <= MAX_HISTOGRAMS and 0 < len(classes) <= MAX_CLASSES
    cables = None if cluster is None else topologies.read(cluster, workers=n)
    drawn = picture(topology, cables, counts if has_bars else None)
    held = ["worker " + f"{worker.number} {worker.name}".strip() for worker in drawn.workers]
    for i, worker_counts in enumerate([] if counts is None else counts):
        words = [f"{k} of class {c}" for c, k in zip(classes, worker_counts, strict=True) if k]
        if len(words) > MAX_CLASSES:
            words[MAX_CLASSES:] = [f"{len(words) - MAX_CLASSES} more classes"]
        held[i] += f"; {worker_counts.sum()} samples: {', '.join(words)}" if words else ""
    captions = []
    if topology.period > 1:
        captions.append(f"all links of {topology.period} graphs; each step uses one graph")
    if has_bars:
        captions.append(f"bars: a worker's samples of each class, for seed {config.seed}")
    if any(link.label for link in drawn.links):
        captions.append("numbers on links: Gbit/s, where there is room")
    labels = [group.label for group in groups]
    return Network(drawn, f"{topology.name}, {n} workers", "; ".join(captions), held, labels)
