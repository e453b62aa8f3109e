"""The answer of a sweep states its cost, and each command that it prints works as printed."""

import re
import shlex
from collections import Counter
from pathlib import Path

import pandas
import pytest
import yaml
from rich.console import Console

from decentral.analysis.results.groups import differing, flat
from decentral.analysis.results.runs import read, read_all
from decentral.analysis.sweeps import driver
from decentral.analysis.sweeps.spec import read_sweep
from decentral.analysis.sweeps.winners import conclusion
from decentral.records.progress import wrapped
from decentral.utils.units import written
from tests.helpers.command_line import call
from tests.helpers.fake_runs import collected, record

pytestmark = pytest.mark.slow

LOCAL = {"algorithm": {"name": "local_sgd", "period": 4}}
SWEEP = {
    "workers": 3,
    "steps": 12,
    "task": {"name": "logistic", "dim": 5, "samples_per_worker": 40, "batch_size": 8},
    "optimizer": {"name": "sgd", "lr": 0.05},
    "algorithm": {"name": "parallel_sgd"},
    "network": {"latency_ms": 50, "bandwidth_gbps": 0.01, "compute_ms": 1},
    "record": {"evaluations": 1},
    "compare": {"methods": {"Parallel": {}, "Local": LOCAL}, "seeds": 2},
}
ORIGINAL = ["sweep.yaml", "--out", "my sweep"]
RESUMED = ["sweep.yaml", "--resume", "my sweep"]
LOCAL_LOSES = "compare.methods.Local.optimizer.lr=0.03"  # in equal steps, but it is the fastest


@pytest.fixture(autouse=True)
def _in_this_process(runner, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    Path("sweep.yaml").write_text(yaml.safe_dump(SWEEP))


@pytest.fixture
def compare(capsys):
    return lambda *words, code=0: call(capsys, "compare", *words, "--no-figures", code=code)


def commands(text):
    """The arguments of each `decentral compare` that `text` advises."""
    return [shlex.split(line) for line in re.findall(r"^  decentral compare (.*)", text, re.M)]


def seeds_by_method():
    return Counter(pandas.read_csv("my sweep/table.csv").method)


class TestAdviceChangesOnlyWhatItNames:
    @pytest.mark.parametrize("flags", [[], ["--ray", "local"]])
    @pytest.mark.nightly_except("flags1")
    def test_commands_keep_the_flags_and_the_other_keys(self, compare, flags):
        def stored(folder):
            raw = yaml.safe_load(Path(folder, "compare.yaml").read_text())
            return pandas.json_normalize(raw).iloc[0].to_dict()

        original = [*ORIGINAL, LOCAL_LOSES, "compare.seeds=1", *flags]
        race, seeds = commands(compare(*original))
        resume, anew = commands(compare(*original, "steps=16", code=2))
        before = stored("my sweep")
        for words, keys in (
            (resume, set()),
            (anew, {"steps"}),
            (race, {"compare.budget.seconds"}),
            (seeds, {"compare.finalists.best", "compare.finalists.seeds"}),
        ):
            assert words[-len(flags) - 1 :] == [*flags, "--no-figures"]
            compare(*words)
            folder = words[words.index("--out") + 1] if "--out" in words else "my sweep"
            assert {*differing([before, stored(folder)])} == keys

    @pytest.mark.parametrize(
        "changes",
        [
            ["compare.grid.workers=[3,5]", "compare.grid.gradient.accumulate=[3,4]"],
            ["compare.budget.seconds=30", "lr_schedule={name: linear_to_zero, warmup: 4}"],
            ["compare.budget.bytes=900", "compare.methods.Local.gradient.accumulate=2"],
            ["task={name: digits, batch_size: 64}", "epochs=1", "optimizer.lr=0.5"],
            [
                "compare.methods={Local: {algorithm.name: local_sgd, optimizer.lr: 1.0e-6},"
                " Gossip: {algorithm.name: gossip_sgd}}",
                "compare.grid={algorithm.period: [2, 3], topology.name: [star]}",
            ],
        ],
        ids=["conditions", "seconds", "bytes", "epochs", "skipped option"],
    )
    @pytest.mark.nightly_except("seconds", "skipped option")
    def test_a_winner_repeats_its_run_at_the_printed_cost(self, compare, capsys, changes):
        text = compare(*ORIGINAL, "network.compute_ms=1000", "compare.seeds=[7]", *changes)
        assert "Train " in text, text
        (command,) = re.findall(r"^  decentral run (.*)", text, re.M)
        advised, *keys = shlex.split(command)
        files = sorted(Path("my sweep").glob("winner*.yaml"))
        assert (Path(advised) in files, keys) == (True, ["engine=ray"])
        for path in files:
            call(capsys, "run", str(path), "engine=sim", "--out", path.stem)
            again = read(Path(path.stem))
            runs = read_all(["my sweep"])
            trained = flat(
                again.config, ["on_not_finite"]
            )  # only a sweep's runs continue after NaN
            changed = [differing([flat(run.config, ["on_not_finite"]), trained]) for run in runs]
            assert ["name"] in changed
            for column in "step", "loss", "sim_time_s", "bytes_sent":
                assert again.final(column) == runs[changed.index(["name"])].final(column)
            time = written(again.final("sim_time_s"), "seconds", 3)
            sent = written(again.final("bytes_sent"), "bytes", 3)
            costs = {"seconds": time, "bytes": sent}  # the caption has the cost that a budget fixes
            shown = [cost for unit, cost in costs.items() if f"budget.{unit}" not in changes[0]]
            assert re.search(f" {' +'.join(shown)} +best", text)


class TestRace:
    @pytest.mark.parametrize("changes", [[], ["compare.grid.steps=[8,12]"]])
    @pytest.mark.nightly_except("changes0")
    def test_unequal_times_give_no_winner_but_a_race(self, compare, changes):
        text = compare(*ORIGINAL, LOCAL_LOSES, *changes)
        assert re.search(r"^Parallel .* [\d.]+ s +[\d.]+ k?B +\w", text, re.M)
        assert "winner" not in text
        for path in Path("my sweep").glob("winner*.yaml"):
            assert path.read_text().startswith("# Not a winner")
        files = [Path("my sweep/report", name) for name in ("report.html", "table.md", "table.tex")]
        for output in text, *(path.read_text() for path in files):
            words = " ".join(output.split())
            assert "ranked by optimality gap in equal steps" in words
            assert re.search(r"Parallel takes (3\.9|4) times as long as Local", words)
        race = compare(*commands(text)[0])
        assert "Best optimality gap in equal time: Local" in race
        assert "Train the winner" in race
        assert "as a race" not in race

    @pytest.mark.nightly
    def test_a_sweep_in_epochs_with_one_machine_becomes_a_race(self, compare):
        changes = ["task={name: digits, batch_size: 64}", "epochs=1", "compare.seeds=1"]
        text = compare(*ORIGINAL, *changes, "compare.one_machine=[0.5,1]")
        assert "in equal epochs" in text
        assert "in equal time:" in compare(*commands(text)[0])

    @pytest.mark.parametrize("changes", [[LOCAL_LOSES, "network.compute_ms=1000"], []])
    def test_the_best_is_the_winner_unless_a_rival_is_much_faster(self, compare, changes):
        text = compare(*ORIGINAL, *changes)
        assert "Train the winner" in text
        assert "race" not in text

    def test_a_race_that_would_be_refused_is_not_printed(self, compare):
        changes = "compare.grid.steps=[8,12]", "compare.pick={keys: [steps], by: loss}"
        text = compare(*ORIGINAL, *changes, "compare.methods.Local.optimizer.lr=0.0001")
        assert "first requires a change of this sweep: compare.pick.keys" in text
        assert not any("race" in words[-1] for words in commands(text))


class TestSeeds:
    def test_only_the_best_and_the_undecided_rows_get_twice_the_seeds(self, compare, runner):
        """The rate of Slow is clearly worse. Noisy differs from Parallel by chance."""
        methods = {"Parallel": {}, "Slow": {"optimizer.lr": 1e-6}, "Noisy": {"task.batch_size": 7}}
        keys = {
            "task": {"name": "digits", "batch_size": 8},
            "optimizer": {"name": "sgd", "lr": 0.5},
        }
        keys["compare"] = {"methods": methods, "seeds": 3}
        Path("sweep.yaml").write_text(yaml.safe_dump(SWEEP | keys))
        text = compare(*ORIGINAL)
        for seeds in 6, 12:
            assert "needed" not in text
            (advised,) = commands(text)
            text = compare(*advised)
            assert seeds_by_method() == {"Parallel": seeds, "Noisy": seeds, "Slow": 3}
        runner.jobs.clear()
        again = compare(*RESUMED)
        assert not runner.jobs
        assert again.partition("Best ")[2] == text.partition("Best ")[2]

    def test_the_original_config_keeps_added_seeds(self, compare, runner):
        compare(*ORIGINAL)
        compare("--resume", "my sweep", "compare.seeds=3")
        runner.jobs.clear()
        compare(*RESUMED)
        assert (seeds_by_method(), runner.jobs) == ({"Parallel": 3, "Local": 3}, [])

    def test_seeds_that_never_started_are_not_kept(self, compare):
        compare(*ORIGINAL)
        Path("my sweep/compare.yaml").write_text(read_sweep(SWEEP, {"compare.seeds": 30}).dump())
        compare(*RESUMED)
        assert seeds_by_method() == {"Parallel": 2, "Local": 2}

    def test_the_advice_names_the_cluster_again(self, compare, monkeypatch):
        keys = {"compare.on": "ray", "ray.address": "auto", "compare.seeds": [7]}
        sweep = read_sweep(SWEEP, keys, "my sweep")
        comparison = collected(sweep, lambda point: record(12, len(point.method)), monkeypatch)
        Path("my sweep/compare.yaml").write_text(sweep.dump())
        monkeypatch.setattr(driver, "conduct", lambda *_: comparison)
        monkeypatch.setattr(driver.Comparison, "report", lambda *_, **__: None)
        comparison.table["status"] = "done"
        compare(*commands("\n".join(conclusion(comparison.sweep, comparison.results)))[-1])


class TestRefusals:
    def test_more_steps_are_refused_with_a_command_that_works(self, compare):
        compare(*ORIGINAL)
        Path("my sweep-2").mkdir()
        (advised,) = commands(compare("--resume", "my sweep", "steps=16", code=2))
        compare(*advised)
        assert {*pandas.read_csv("my sweep-3/table.csv").step} == {16}

    @pytest.mark.nightly
    def test_a_sweep_with_more_keys_names_the_command_that_continues_it(self, compare, runner):
        compare(*ORIGINAL)
        compare("--resume", "my sweep", "compare.grid.optimizer.lr=[0.05, 0.1]")
        resume, anew = commands(compare(*ORIGINAL, code=2))
        runner.jobs.clear()
        compare(*resume)
        assert (seeds_by_method(), runner.jobs) == ({"Parallel": 4, "Local": 4}, [])
        compare(*anew)
        assert len(runner.jobs) == 4


def test_a_terminal_does_not_break_a_command_with_a_list():
    command = "  decentral compare sweep.yaml 'compare.grid.optimizer.lr=[0.05, 0.1]' --out other"
    assert wrapped(f"Run:\n{command}", Console(force_terminal=True, width=40)).endswith(command)
