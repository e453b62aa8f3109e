"""Reports the winner of a sweep, and writes a config that trains it on Ray."""

import shlex
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentral.config.reading import override, to_yaml
from decentral.records.run_directory import write_atomically
from decentral.reports import answer
from decentral.reports.answer import Lead, Ranking
from decentral.reports.tables import transient_stages
from decentral.results.final_results import Results, best_first
from decentral.results.groups import Group, by_method
from decentral.sweeps.show_results import text_lines

if TYPE_CHECKING:
    from decentral.sweeps.comparison import Comparison

MIN_ADVISED_SEEDS = 10


def write_winners(comparison: "Comparison") -> None:
    """Write the winner's config to winner.yaml, or to winner-N.yaml for each set of conditions.

    Scripts rely on these files, so they are also written without a winner, with a comment.
    """
    for pattern in "winner.yaml", "winner-[0-9]*.yaml":
        for path in comparison.directory.glob(pattern):
            path.unlink()
    if (results := comparison.results) is None:
        return

    def write(name: str, row: int, comment: str) -> None:
        text = to_yaml(_config_of(comparison, results.groups[row]))
        write_atomically(comparison.directory / name, (comment + text).encode())

    files = _files(results)
    for name, ranking in files.items():
        comment = "# Not a winner: other configs tie with this one.\n"
        write(name, ranking.rows[0], comment if len(ranking.leaders) > 1 else "")
    if len(files) > 1 and len(by_method(results.groups)) == 1:
        rows, _ = best_first(results, results.criterion, [r.rows[0] for r in files.values()])
        comment = "# Not a winner: the best result of all conditions. See winner-N.yaml.\n"
        write("winner.yaml", rows[0], comment)


def conclusion(comparison: "Comparison", width: int = 100) -> Iterator[str]:
    """Yield lines with the winners, how to train them, and any transient stages."""
    if (results := comparison.results) is None or not (files := _files(results)):
        return
    leads = {name: answer.lead(results, ranking) for name, ranking in files.items()}
    won = [name for name in files if leads[name] is not Lead.TIE]
    yield ""
    if len(results.contests) == 1:
        yield from _best_two(results, *files.values())
    elif tables := answer.winners(results):
        (table,) = tables
        cells = [name if name in won else "–" for name in files]
        rows = [[*row, cell] for row, cell in zip(table.rows, cells, strict=True)]
        yield from text_lines(replace(table, head=[*table.head, "config"], rows=rows), width)
    else:
        yield "No two configs have a result under the same conditions, so there is no winner."
        return
    for name in won[:1]:
        yield from _training_lines(comparison.directory / name, results.groups[files[name].rows[0]])
    settings = comparison.sweep.compare
    if len(settings.all_seeds) == 1:
        is_undecided = any(lead is not Lead.ALONE for lead in leads.values())
    else:
        is_undecided = any(lead in answer.UNCERTAIN for lead in leads.values())
    if is_undecided:
        command = f"  decentral compare --resume {shlex.quote(str(comparison.directory))}"
        seeds = max(MIN_ADVISED_SEEDS, 2 * len(settings.all_seeds))
        yield f"Run more seeds of the {'finalists' if settings.finalists else 'best two'}:"
        best = "" if settings.finalists else " compare.finalists.best=2"
        yield f"{command}{best} compare.finalists.seeds={seeds}"
    for table in transient_stages(results):
        yield ""
        yield from text_lines(table, width)


def _best_two(results: Results, ranking: Ranking) -> Iterator[str]:
    """Yield lines that name the two best groups, and judge the lead."""
    lead = answer.lead(results, ranking)
    if lead is Lead.TIE:
        yield answer.paragraph(results)
        return
    for title, row in zip(
        (f"Best {results.criterion.title}", "Second"), ranking.rows, strict=False
    ):
        yield f"{title}: {results.groups[row].legend} ({answer.described(results, row)})"
    if lead is not Lead.ALONE:
        yield lead.sentence


def _files(results: Results) -> dict[str, Ranking]:
    """Return the ranking for each set of conditions, by the name of its winner's file."""
    ranked = [*answer.rankings(results)]
    if len(ranked) == 1:
        return {"winner.yaml": ranked[0]}
    alphabetical = sorted(ranked)  # the order in which stored sweeps have numbered their files
    return {f"winner-{alphabetical.index(ranking) + 1}.yaml": ranking for ranking in ranked}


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
    subject = "the winner" if path.name == "winner.yaml" else "one of these configs"
    yield f"Train {subject} on Ray for {length} (on a cluster, add ray.address=auto):"
    yield f"{command} engine=ray{' ray.gpus_per_worker=1' * needs_gpus}"
