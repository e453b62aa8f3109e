"""The commands that follow a sweep: a race in equal time, and more seeds for undecided rows."""

import math
from collections.abc import Iterator
from pathlib import Path

import yaml

from decentral.analysis.results.final_results import Results
from decentral.analysis.results.sweep_config import UNDECIDED
from decentral.analysis.sweeps.spec import Sweep, read_sweep
from decentral.config.reading import parse_overrides
from decentral.errors import UserError
from decentral.utils.messages import muted
from decentral.utils.quoting import shell_words

MIN_RACE_STEPS = 10  # that the slowest method takes in an advised race


def compare_command(sweep: Sweep, *arguments: str | Path, figures: bool) -> str:
    """Return an indented `decentral compare` with `arguments`, and with the flags of `sweep`."""
    words = ["decentral", "compare", *arguments]
    if sweep.compare.on == "ray":  # a stored sweep must not choose the cluster
        words += ["--ray", sweep.points[0].config.ray.address or "local"]
    if not figures:
        words.append("--no-figures")
    return f"  {shell_words(*words)}"


def beside(directory: Path, suffix: str) -> Path:
    """Return the path of a directory next to `directory`, whose name also has `suffix`."""
    named = directory.resolve() if directory.name in ("", "..") else directory
    return named.with_name(f"{named.name}-{suffix}")


def seed_advice(sweep: Sweep, results: Results, figures: bool) -> Iterator[str]:
    """Yield the command that doubles the seeds of each best row and its undecided rivals."""
    rows = [row for answer in results.answers for row in answer.open_rows]
    if not rows:
        return
    seeds = sweep.compare.all_seeds
    total = max(len(seeds), *(2 * len(results.groups[row].runs) for row in rows))
    value = str(total)
    if max(seeds) >= total:  # a number means the seeds from 0 on, so list the additional ones
        unused = [seed for seed in range(total) if seed not in seeds]
        listed = [seed for seed in [*seeds, *unused][:total] if seed not in sweep.compare.seeds]
        value = str(listed).replace(" ", "")
    overrides = f"compare.finalists.best={UNDECIDED}", f"compare.finalists.seeds={value}"
    yield f"Double the seeds to {total}, only for the best and the undecided rows:"
    yield compare_command(sweep, "--resume", sweep.directory, *overrides, figures=figures)


def race_advice(sweep: Sweep, results: Results, figures: bool) -> Iterator[str]:
    """Yield the command that repeats `sweep` as a race, if the times of its rivals differ much."""
    if not any(answer.needs_race for answer in results.answers):
        return
    seconds = _race_seconds(results)
    overrides = [f"compare.budget.seconds={seconds}"]
    for key in "steps", "epochs":
        if key in sweep.compare.grid:  # the budget decides the length
            overrides += [f"compare.grid.{key}=null", f"steps={sweep.points[0].config.steps}"]
    out = beside(sweep.directory, f"race-{seconds}s")
    one_seed = {"compare.seeds": 1, "compare.finalists": None}  # the others are as valid
    try:
        with muted():
            read_sweep(yaml.safe_load(sweep.dump()), parse_overrides(overrides) | one_seed, out)
    except UserError as error:
        yield f"A race (compare.budget.seconds) first requires a change of this sweep: {error}"
        return
    config = sweep.directory / "compare.yaml"
    yield "To find the best in equal time, run the same sweep as a race:"
    yield compare_command(sweep, config, *overrides, "--out", out, figures=figures)


def _race_seconds(results: Results) -> str:
    """Choose the budget of a race, rounded up to two digits.

    This is the time of the fastest method under the slowest condition, so that the race takes about
    as many steps as the sweep. It is longer if another method would take too few steps.
    """
    seconds = 0.0
    for answer in results.answers:
        seconds = max(seconds, min(answer.times.values(), default=0))
        for row, time_s in answer.times.items():
            steps = results.groups[row].finished[0].steps
            seconds = max(seconds, time_s * min(1, MIN_RACE_STEPS / steps))
    places = 1 - math.floor(math.log10(seconds))
    rounded = math.ceil(round(seconds * 10**places, 6)) / 10**places
    return f"{rounded:.{max(0, places)}f}"
