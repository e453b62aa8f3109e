"""The core is small, imports only `utils` and `errors`, and trains like the simulator."""

import ast
import runpy
import subprocess
import sys
from pathlib import Path

import pandas as pd
import pytest
import torch
from torch import nn

import decentral

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples/core_only.py"
CORE = [*ROOT.glob("decentral/core/**/*.py")]
INNER = "decentral.core", "decentral.utils", "decentral.errors"


def test_the_core_and_its_example_are_short():
    assert sum(len(path.read_text().splitlines()) for path in CORE) <= 7000
    assert len(EXAMPLE.read_text().splitlines()) < 100


@pytest.mark.slow
def test_the_core_imports_nothing_else_even_for_type_checkers():
    for path in [*CORE, *ROOT.glob("decentral/utils/*.py"), ROOT / "decentral/errors.py"]:
        for node in ast.walk(ast.parse(path.read_text())):
            names = [node.module] if isinstance(node, ast.ImportFrom) else []
            names += [each.name for each in node.names] if isinstance(node, ast.Import) else []
            for name in names:
                assert not name.startswith("decentral") or name.startswith(INNER), path


@pytest.mark.slow
def test_the_example_prints_its_records_and_loads_only_the_core():
    program = (
        f"import runpy, sys; runpy.run_path({str(EXAMPLE)!r}, run_name='__main__');"
        "print(*(name for name, module in sys.modules.items() if '__file__' in dir(module)))"
    )
    header, *rows, loaded = subprocess.check_output(
        [sys.executable, "-c", program], text=True
    ).splitlines()
    assert (header.split()[1:], len(rows)) == (["loss", "consensus", "distance"], 8)
    ours = {name for name in loaded.split() if name.startswith("decentral.")}
    # `import decentral` itself registers the module names of old pickles.
    assert {name for name in ours if not name.startswith(INNER)} == {
        "decentral.compat",
        "decentral.compat.pickles",
    }


class Point(nn.Module):
    def __init__(self, size):
        super().__init__()
        self.x = nn.Parameter(torch.zeros(size).double())

    def forward(self, ones):
        return ones * self.x


@pytest.mark.slow
def test_the_example_equals_the_simulator():
    example = runpy.run_path(str(EXAMPLE))
    targets = example["TARGETS"]
    task = decentral.Task(
        Point(example["PARAMETERS"]),
        lambda output, target: (output - target).square().sum() / 2,
        (torch.ones_like(targets), targets),
        shards=torch.arange(len(targets)).split(1),
    )
    simulated = decentral.run(
        {"engine": "sim"},
        workers=example["WORKERS"],
        steps=example["STEPS"],
        task={"name": task, "batch_size": 1},
        topology="ring",
        algorithm={"name": "gossip_pga", "period": example["PERIOD"]},
        optimizer={"name": "sgd", "lr": example["LR"]},
        record={"every": 3},
    ).metrics
    columns = ["step", "loss", "consensus_distance", "consensus_before_average", "bytes_sent"]
    alone = pd.DataFrame(example["records"]())
    pd.testing.assert_frame_equal(alone[columns], simulated[columns], rtol=1e-12, atol=0)
