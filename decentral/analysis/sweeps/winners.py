"""Reports the winner of a sweep, and writes a config that trains it on Ray.

That config is tuned for the sweep's number of workers, and may fail with another number.
"""

import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from decentral.analysis.reports.answer import held_equal, paragraph
from decentral.analysis.reports.tables import DEFAULT_CONDITIONS
from decentral.analysis.results import alike, conditions
from decentral.analysis.results.final_results import Results
from decentral.analysis.results.groups import Group, by_method
from decentral.analysis.results.ranking import leaders, rank
from decentral.analysis.results.verdicts import Answer, Verdict
from decentral.analysis.sweeps.follow_up import race_advice, seed_advice
from decentral.analysis.sweeps.spec import Point, Sweep
from decentral.config.keys import user_options
from decentral.config.reading import override, to_yaml
from decentral.config.schema import Config
from decentral.records.run_directory import write_atomically
from decentral.utils.quoting import shell_words

WINNER = "winner.yaml"


def write_winners(
    sweep: Sweep, results: Results | None, point_of: Callable[[Group], Point]
) -> None:
    """Write the winner's config to winner.yaml, or to winner-N.yaml for each set of conditions.

    Scripts rely on these files, so they are also written without a winner, with a comment.
    """
    for pattern in WINNER, "winner-[0-9]*.yaml":
        for path in sweep.directory.glob(pattern):
            path.unlink()
    if results is None:
        return

    files = _files(results)
    comments = {}
    for name, ranked in files.items():
        if len(leaders(results.groups, ranked, results.criterion)) > 1:
            comments[name] = "# Not a winner: other configs tie with this one.\n"
        elif any(each.needs_race and ranked[0] in each.ranked for each in results.answers):
            best = f"the best {held_equal(results.answers)}"
            comments[name] = f"# Not a winner: {best}, but the times differ widely.\n"
    if files and WINNER not in files and len(by_method(results.groups)) == 1:
        firsts = [ranked[0] for ranked in files.values()]
        files[WINNER] = rank(results.groups, firsts, results.criterion)
        comments[WINNER] = "# Not a winner: the best result of all conditions. See winner-N.yaml.\n"
    for name, ranked in files.items():
        group = results.groups[ranked[0]]
        runs = [run for row in ranked for run in results.groups[row].runs]
        text = comments.get(name, "")
        if found := alike.differences(runs):
            text += f"# {alike.sentence(found)}\n"
        text += to_yaml(_config_of(sweep, point_of(group), group))
        write_atomically(sweep.directory / name, text.encode())


def conclusion(
    sweep: Sweep, results: Results, width: int = 100, figures: bool = True
) -> Iterator[str]:
    """Yield lines with the best methods, and the commands to go on with."""
    if not (files := _files(results)):
        return
    # If several files have the same config, the last one is winner.yaml.
    file_of = {ranked[0]: name for name, ranked in files.items()}
    winners = [each.ranked[0] for each in results.answers if _has_winner(each)]
    yield ""
    if headline := paragraph(results):
        yield from [*textwrap.wrap(headline, width, break_on_hyphens=False), ""]
    if len(results.answers) > 1:
        if not results.has_rivals:
            yield "No two configs have a result under the same conditions, so there is no winner."
            return
        for each in filter(_has_winner, results.answers):
            row = each.ranked[0]
            line = f"Best with {each.conditions or DEFAULT_CONDITIONS}: {results.legend(row)}"
            if row in file_of:
                line += f" ({file_of[row]})"
            yield from textwrap.wrap(line, width, subsequent_indent="  ", break_on_hyphens=False)
    for row in [row for row in winners if row in file_of][:1]:
        yield from _training_lines(sweep.directory / file_of[row], results.groups[row])
    yield from race_advice(sweep, results, figures)
    yield from seed_advice(sweep, results, figures)


def _has_winner(answer: Answer) -> bool:
    return bool(answer.ranked) and not answer.rows_with(Verdict.EQUAL) and not answer.needs_race


def _files(results: Results) -> dict[str, list[int]]:
    """Return the ranked groups of each set of conditions, by the name of its winner's file.

    Scripts rely on the numbers: they are alphabetical, and each value of a task's option has one.
    """
    contests = sorted(conditions.contests(results.groups, results.picked, by_model=True))
    rankings = [rank(results.groups, rows, results.criterion) for _, rows in contests]
    numbered = [*enumerate(filter(None, rankings), 1)]
    files = {f"winner-{number}.yaml": ranked for number, ranked in numbered if len(numbered) > 1}
    if len(won := [answer.ranked for answer in results.answers if answer.ranked]) == 1:
        files[WINNER] = won[0]
    return files


def _config_of(sweep: Sweep, point: Point, group: Group) -> dict[str, Any]:
    """Return the raw config of `group` as the user would write it, without simulated faults.

    The config of a run has derived keys, such as `steps_per_epoch`, that would be wrong for another
    number of workers. It is used only if the sweep itself has determined the length of the run.
    """
    if point.budget is not None or point.length is not None:
        raw = group.runs[0].config.model_dump(exclude_defaults=True)
    else:
        raw = override(sweep.base, point.keys)
    if point.config.topology is None:
        raw.pop("topology", None)
    # A stored config must not choose the cluster: see `check_cluster`.
    changes = {"name": f"{sweep.name}-winner", "ray.address": None, "faults": None}
    raw = override(raw, changes)
    kept = _without_nulls(raw)
    for key, options in user_options(raw, Config).items():  # their nulls are values
        kept[key] |= options
    return kept


def _without_nulls(raw: dict[str, Any]) -> dict[str, Any]:
    """Return `raw` without null values, and without the section `ray` if that is then empty."""
    kept = {key: _without_nulls(v) if isinstance(v, dict) else v for key, v in raw.items()}
    return {key: v for key, v in kept.items() if v is not None and (key, v) != ("ray", {})}


def _training_lines(path: Path, group: Group) -> Iterator[str]:
    config = group.runs[0].config
    command = f"  decentral run {shell_words(path)}"
    if config.over is not None:
        yield "For real sites, see docs/sites.md. Simulate the winner again:"
        yield command
        return
    needs_gpus = config.sim.device == "cuda" and not config.ray.gpus_per_worker
    epochs = "epoch" if config.epochs == 1 else "epochs"
    length = f"{config.epochs:g} {epochs}" if config.epochs else f"{config.steps:,} steps"
    subject = "the winner" if path.name == WINNER else "a winner"
    yield f"Train {subject} on Ray for {length} (on a cluster, add ray.address=auto):"
    yield f"{command} engine=ray{' ray.gpus_per_worker=1' * needs_gpus}"
