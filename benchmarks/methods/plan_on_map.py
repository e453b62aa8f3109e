"""How good is the first choice of `decentral plan` on the networks of the map?

    python -m benchmarks.methods.plan_on_map --out benchmarks/results/methods/plan_on_map.json

This repeats the GPT's races of race_map.py, from the stored runs of map_runs.py. On each network,
it divides the worth of the planner's choice by the best worth, with and without `--ddp-overlap`.
"""

import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any
from unittest.mock import patch

import typer

from benchmarks.common import machine
from benchmarks.common.driver import Out
from benchmarks.methods.race_map import (
    RUNS,
    Panel,
    cells,
    model_bytes,
    network_of,
    steps_that_fit,
    worth_after,
)
from decentral.analysis.sweeps.one_machine import NAME
from decentral.cli.tools.plan.candidates import Candidate
from decentral.cli.tools.plan.options import checked_options
from decentral.cli.tools.plan.planning import Plan, plan
from decentral.cli.tools.plan.show_plan import best_over_one
from decentral.cli.tools.plan.worth import one_machine_is_as_good

PANEL = Panel("gpt", 8)
TOLERANCE = 0.1
VARIANTS = {"default": False, "--ddp-overlap": True}
# The entrants of the GPT, by the method, topology and period of a candidate of `decentral plan`. A
# candidate with more bits or without overlap has its own traffic, and the loss of this entrant.
PLANNED = {
    ("parallel_sgd", None, None): "2-bits",
    ("local_sgd", None, 2): "Local-SGD-H2-2-bits-overlap",
    ("local_sgd", None, 8): "Local-SGD-H8-2-bits-overlap",
    ("diloco", None, 32): "DiLoCo-H32-2-bits",
    ("choco_sgd", "ring", None): "Gossip-2-bits-overlap",
    ("gossip_pga", "one_peer_exponential", 8): "Gossip-PGA-H8-2-bits-overlap",
}


def choice_of_plan(network: Mapping[str, Any], ddp_overlap: bool) -> tuple[Candidate, str] | None:
    """Return the best candidate of `decentral plan` that has an entrant; None for one machine."""
    methods, topologies, periods = (
        [*filter(None, dict.fromkeys(x))] for x in zip(*PLANNED, strict=True)
    )
    options = checked_options(
        workers=PANEL.workers,
        parameters=model_bytes() / 4,
        steps=PANEL.budget,
        method=methods,
        topology=topologies,
        period=periods,
        ddp_overlap=ddp_overlap,
        **network,
    )
    with patch(
        "decentral.training.model.gradient_buckets.MIN_BUCKET_BYTES", 0
    ):  # as for a large model
        found = plan(options)
    assert isinstance(found, Plan)
    if one_machine_is_as_good(best_over_one(found)):
        return None
    for each in (e.candidate for e in found.estimates):
        entrant = PLANNED.get((each.method, each.topology, each.period))
        if entrant is not None and each.bits != 1:
            each = replace(each, ddp_recipe=False)  # the stored runs have no warm-up
            return each, "Parallel-SGD" if each.is_ddp else entrant
    return None


def choices(runs: Path, every: int) -> Iterator[dict[str, Any]]:
    """Yield the planner's choice and its share of the best worth, for each cell and variant."""
    curves = PANEL.curves(runs)
    for cell in cells(PANEL, runs, every):
        network = network_of(cell["sending"], cell["round_trip"])
        race = {key: cell[key] for key in ("sending", "round_trip", "best", "worth")}
        for variant, ddp_overlap in VARIANTS.items():
            choice, worth = NAME, 1.0
            if chosen := choice_of_plan(network, ddp_overlap):
                candidate, entrant = chosen
                steps = steps_that_fit(candidate.config, PANEL, network)
                choice, worth = str(candidate), worth_after(steps, curves[entrant], curves[NAME])
            yield race | {"variant": variant, "choice": choice, "share": worth / cell["worth"]}


def main(
    runs: Annotated[Path, typer.Option(help="The result of map_runs.py.")] = RUNS,
    every: Annotated[int, typer.Option(min=1, help="Take every n-th row and column.")] = 1,
    out: Out = None,
) -> None:
    """Count the cells in which the planner's choice is close to the best."""
    load_average = os.getloadavg()[0]
    found = [*choices(runs, every)]
    for variant in VARIANTS:
        rows = [row for row in found if row["variant"] == variant]
        close = [row for row in rows if row["share"] >= 1 - TOLERANCE]
        print(
            f"{variant}: within {TOLERANCE:.0%} of the best worth in {len(close)} of {len(rows)}"
            f" cells; one machine wins {sum(row['best'] == NAME for row in close)} of these, and"
            f" {sum(row['best'] == NAME for row in rows)} in all."
            f" The lowest share is {min(row['share'] for row in rows):.0%}."
        )
    if out is not None:
        result = {"benchmark": "plan_on_map", "choices": found}
        machine.write(result | {"machine": machine.describe(load_average)}, out)


if __name__ == "__main__":
    typer.run(main)
