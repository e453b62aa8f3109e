"""Finds whether runs that are ranked together differ in code, release or evaluation."""

from collections import defaultdict
from collections.abc import Sequence

from decentral.analysis.results.runs import Run, sweeps_of
from decentral.utils.units import first_few


def differences(runs: Sequence[Run]) -> list[str]:
    """Describe how the measurements of `runs` differ, in phrases that follow "the runs"."""
    code = defaultdict(set)
    for run in runs:
        if run.finished:
            code[run.config.task.name].add(run.task_code)
    found = []
    for task, versions in code.items():
        if len(versions - {None}) > 1:
            found.append(f"have used different versions of the code of {task}")
    releases = sorted({run.release for run in runs if run.finished and run.release})
    if len(releases) > 1:
        names = first_few([f"{major}.{minor}" for major, minor in releases], 5)
        found.append(f"come from different releases ({names}; see the changelog's changed results)")
    points = [run.point for run in runs]
    for sweep in sweeps_of(runs):
        if sweep.compare.pick and "task.batch_size" in sweep.compare.pick.keys:
            points += sweep.points.values()  # the pick has ranked these runs too
    sizes = sorted({point.evaluation_batch for point in points if point.evaluation_batch})
    if len(sizes) > 1:
        found.append(
            f"were evaluated in batches of {' and '.join(map(str, sizes))} samples, with a loss"
            " that depends on its batch"
        )
    return found


def sentence(found: Sequence[str]) -> str:
    """Join the results of `differences` into a sentence."""
    return f"The ranking may be wrong, because the runs {', and '.join(found)}."
