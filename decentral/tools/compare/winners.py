"""Reports the winner of a sweep, and writes a config that trains it on Ray."""

import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentral.config.reading import override, to_yaml
from decentral.records.run_directory import write_atomically
from decentral.tools.report.answer import CHANCE, Ranking, described, rankings, verdict
from decentral.tools.report.groups import Group
from decentral.tools.report.tables import Results

if TYPE_CHECKING:
    from decentral.tools.compare.comparison import Comparison

MAX_SHOWN = 4  # sets of conditions, such as networks, whose winners are printed
MIN_ADVISED_SEEDS = 10


def write_winners(comparison: "Comparison") -> None:
    """Write the winner's config to winner.yaml, or to winner-N.yaml for each set of conditions."""
    for pattern in "winner.yaml", "winner-[0-9]*.yaml":
        for path in comparison.directory.glob(pattern):
            path.unlink()
    for path, results, ranking in _winners(comparison):
        config = _config_of(comparison, results.groups[ranking.rows[0]])
        write_atomically(path, to_yaml(config).encode())


def conclusion(comparison: "Comparison") -> Iterator[str]:
    """Yield lines that name each winner, judge its lead, and show how to train it."""
    winners = [*_winners(comparison)]
    undecided = False
    for path, results, (conditions, rows) in winners[:MAX_SHOWN]:
        yield ""
        subject = f"With {conditions}, best" if conditions else "Best"
        for title, row in zip((f"{subject} {results.main.title}", "Second"), rows, strict=False):
            yield f"{title}: {results.groups[row].legend} ({described(results, row)})"
        if len(rows) > 1:
            yield (sentence := verdict(results, rows))
            undecided |= sentence == CHANCE or len(comparison.sweep.compare.all_seeds) == 1
        yield from _training_lines(path, results.groups[rows[0]])
    if len(winners) > MAX_SHOWN:
        yield f"The report names the winners of {len(winners) - MAX_SHOWN} more conditions."
    if undecided:
        settings = comparison.sweep.compare
        command = f"  decentral compare --resume {shlex.quote(str(comparison.directory))}"
        seeds = max(MIN_ADVISED_SEEDS, 2 * len(settings.all_seeds))
        yield f"Run more seeds of the {'finalists' if settings.finalists else 'best two'}:"
        best = "" if settings.finalists else " compare.finalists.best=2"
        yield f"{command}{best} compare.finalists.seeds={seeds}"


def _winners(comparison: "Comparison") -> Iterator[tuple[Path, Results, Ranking]]:
    """Yield the file of the winner, the results and the ranking, for each set of conditions."""
    if (results := comparison.results) is None:
        return
    ranked = [*rankings(results)]
    for number, ranking in enumerate(ranked, 1):
        name = "winner.yaml" if len(ranked) == 1 else f"winner-{number}.yaml"
        yield comparison.directory / name, results, ranking


def _config_of(comparison: "Comparison", group: Group) -> dict[str, Any]:
    """Return the raw config of `group` as the user would write it, without simulated faults.

    The config of a run has derived keys, such as `steps_per_epoch`, that would be wrong for another
    number of workers. It is used only if the sweep itself has determined the length of the run.
    """
    point = comparison.point_of(group)
    if point.budget is not None or point.length is not None:
        raw = group.runs[0].config.model_dump(exclude_defaults=True)
    else:
        raw = override(comparison.sweep.base, point.keys)
    if point.config.topology is None:
        raw.pop("topology", None)
    # A stored config must not choose the cluster: see `check_cluster`.
    changes = {"name": f"{comparison.sweep.name}-winner", "ray.address": None, "faults": None}
    return _without_nulls(override(raw, changes))


def _without_nulls(raw: dict[str, Any]) -> dict[str, Any]:
    """Return `raw` without null values, and without the section `ray` if that is then empty."""
    kept = {key: _without_nulls(v) if isinstance(v, dict) else v for key, v in raw.items()}
    return {key: v for key, v in kept.items() if v is not None and (key, v) != ("ray", {})}


def _training_lines(path: Path, group: Group) -> Iterator[str]:
    """Yield the command that trains the config of `group`, which is stored in `path`."""
    config = group.runs[0].config
    command = f"  decentral run {shlex.quote(str(path))}"
    if config.over is not None:
        yield "For real sites, see docs/sites.md. Simulate the winner again:"
        yield command
        return
    needs_gpus = config.sim.device == "cuda" and not config.ray.gpus_per_worker
    length = f"{config.epochs:g} epochs" if config.epochs else f"{config.steps:,} steps"
    yield f"Train the winner on Ray for {length} (you may add ray.address=auto workers=N):"
    yield f"{command} engine=ray{' ray.gpus_per_worker=1' * needs_gpus}"
