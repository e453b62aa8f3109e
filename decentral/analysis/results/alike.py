"""Finds whether runs that are ranked together differ in their data, code or evaluation batches."""

from collections import defaultdict
from collections.abc import Sequence

from decentral.analysis.results.runs import Run, sweeps_of
from decentral.config.schema import Config
from decentral.errors import UserError
from decentral.records.run_directory import read_version
from decentral.utils.messages import muted


def differences(runs: Sequence[Run]) -> list[str]:
    """Describe how the measurements of `runs` differ, in phrases that follow "the runs"."""
    data = defaultdict(set)
    code = defaultdict(set)
    for run in runs:
        if run.finished:
            if run.point.loaded is not None:
                data[run.point.loaded.partition(":")[0]].add(run.point.loaded)
            code[run.config.task.name].add(run.task_code)
    found = []
    if any(len(versions) > 1 for versions in data.values()):
        found.append("have loaded different data or weights")
    for task, versions in code.items():
        if len(versions - {None}) > 1:
            found.append(f"have used different versions of the code of {task}")
    with_recipe = [run for run in runs if run.config.algorithm.options.get("ddp_recipe")]
    with_recipe = [run for run in with_recipe if run.finished]
    old = [run for run in with_recipe if read_version(run.path) < (0, 14)]
    if len(old) < len(with_recipe) and any(_counts_fewer_workers(run.config) for run in old):
        found.append("have used the ddp_recipe of release 0.13 as well as the corrected one")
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


def _counts_fewer_workers(config: Config) -> bool:
    """Return whether `ddp_recipe` may have k < n in a new run, unlike in one of release 0.13."""
    from decentral.algorithms.selection import choose_algorithm, choose_topology  # imports torch

    # A report neither runs the code nor opens the files that a stored config names.
    topology = config.topology
    if topology is not None and (topology.name is None or ":" in topology.name):
        return True
    has_parts = any(isinstance(value, dict | str) for value in config.algorithm.options.values())
    if has_parts or ":" in config.algorithm.name:
        return True
    try:
        with muted():
            algorithm = choose_algorithm(config)
            mixing = algorithm.mixing(choose_topology(config, algorithm))
    except UserError:  # the config is damaged
        return True
    return algorithm.averaging_pattern.mixing_workers(config.workers, mixing) < config.workers


def sentence(found: Sequence[str]) -> str:
    """Join the results of `differences` into a sentence."""
    return f"The ranking may be wrong, because the runs {', and '.join(found)}."
