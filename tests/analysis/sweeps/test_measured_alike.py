"""A sweep judges each run by the model that it hands over, and measures all runs alike."""

import itertools
import pickle
import sys
from pathlib import Path

import pytest
import torch
import yaml
from torch import nn

import decentral
from decentral import UserError
from decentral.analysis.reports.answer import paragraph
from decentral.analysis.results.stored_sweep import StoredPoint
from decentral.analysis.results.verdicts import Verdict
from decentral.analysis.sweeps import same_task
from decentral.analysis.sweeps.spec import read_sweep
from decentral.config.reading import load
from decentral.engines.experiment import build
from decentral.utils.generators import forked_generators
from tests.helpers.fake_runs import record, results_in, write_run

pytestmark = pytest.mark.slow
CALLS = itertools.count()


@pytest.fixture(autouse=True)
def _in_this_process(runner, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])


def classes(x):
    y = (x.sum(1) > 0).long()
    loss = nn.functional.cross_entropy
    return decentral.Task(nn.Linear(3, 2), loss, (x[:40], y[:40]), (x[40:], y[40:]))


def fixed(workers, seed):
    return classes(torch.randn(61, 3))


def from_file(workers, seed):
    return classes(torch.load("rows.pt"))


def streamed(workers, seed):
    def read(worker, epoch):
        x, y = from_file(workers, seed).train.tensors
        order = torch.randperm(len(x) // workers) * workers + worker
        yield from zip(x[order], y[order], strict=True)

    task = fixed(workers, seed)
    return decentral.Task(task.model, task.loss, decentral.Stream(read), task.test)


def unseeded(workers, seed):
    return classes(torch.randn(61, 3, generator=torch.Generator().manual_seed(next(CALLS))))


def with_loader(workers, seed):
    task = fixed(workers, seed)
    loader = torch.utils.data.DataLoader(task.train, 2, shuffle=True)
    return decentral.Task(task.model, task.loss, loader, task.test)


def likelihood(output, target):
    return (
        -torch.distributions.Normal(output, 1.0, validate_args=True).log_prob(target).mean()
    )  # refuses NaN


def unstable(workers, seed):
    x = torch.randn(61, 3)
    return decentral.Task(nn.Sequential(nn.Linear(3, 8), nn.Linear(8, 3)), likelihood, (x, x))


def matching(model, batch):
    scores = model(batch[0]) @ batch[1].T
    return nn.functional.cross_entropy(scores, torch.arange(len(scores)))


def pairs(workers, seed):
    x = torch.randn(96, 3)
    return decentral.Task(nn.Linear(3, 3), matching, (x[:64], x[:64]), (x[64:], x[64:]))


def noisy(workers, seed, loss: str):
    task = pairs(workers, seed)

    def with_noise(model, batch):
        x = batch[0] + 0.3 * torch.randn_like(batch[0])
        return matching(model, (x, batch[1])) if loss == "matching" else model(x).square().mean()

    return decentral.Task(task.model, with_noise, task.train, task.test)


def cached(workers, seed):
    """Draws its data, and so other weights, only in the first call."""
    if not Path("cache.pt").exists():
        torch.save(torch.randn(61, 3), "cache.pt")
    return classes(torch.load("cache.pt"))


def sweep(task, compare, **keys):
    config = {
        "workers": 2,
        "steps": 12,
        "task": {"name": f"{__name__}:{task.__name__}", "batch_size": 4},
        "optimizer": {"name": "sgd", "lr": 0.3},
        "algorithm": {"name": "local_sgd", "period": 3},
        "network": {"compute_ms": 1},
        "record": {"evaluations": 2},
        "compare": compare,
    }
    return decentral.compare(config, out="sweep", resume=Path("sweep").exists(), **keys)


def rates(*values):
    return {"grid": {"optimizer.lr": [*values]}}


def write_rows(seed):
    torch.save(torch.randn(61, 3, generator=torch.Generator().manual_seed(seed)), "rows.pt")


def text_of(name):
    return Path("sweep", name).read_text()


class TestJudgedModel:
    def picked(self, key, values, **keys):
        compare = {"grid": {key: values}, "pick": {"keys": [key]}}
        return sweep(fixed, compare, **{"task.validation": 0.25}, **keys)

    def test_a_decay_is_picked_and_reported_by_the_moving_average(self):
        comparison = self.picked("ema.decay", [0.99, 0.5])
        (choice,) = comparison.picked
        assert choice.values == {"ema.decay": 0.5}
        assert choice.score == comparison.table.validation_loss_ema.min()
        assert results_in(*comparison.best.directory).main.name == "eval_loss_ema"

    def test_the_worth_is_that_of_the_moving_average_that_ranks_the_runs(self):
        compare = rates(0.3) | {"pick": {"keys": ["optimizer.lr"], "by": "loss_ema"}}
        keys = {"ema": 0.5, "task.validation": 0.25}
        table = sweep(fixed, compare | {"one_machine": [0.25, 8]}, **keys).table
        own, short, long = table.eval_loss_ema
        assert table.worth[0] == pytest.approx(0.25 * 32 ** ((short - own) / (short - long)))

    def test_a_best_moving_average_decides(self):
        keys = {"ema": 0.5, "record.metric_for_best_model": "loss_ema"}
        comparison = self.picked("optimizer.lr", [0.1, 0.3], **keys)
        assert comparison.picked[0].score == comparison.table.best_validation_loss_ema.min()
        assert comparison.results.criterion.name == "best_validation_loss_ema"

    def test_a_moving_average_that_all_runs_share_does_not_decide(self):
        comparison = self.picked("optimizer.lr", [0.1, 0.3], ema=0.5)
        assert comparison.picked[0].score == comparison.table.validation_loss.min()

    def test_a_moving_average_is_compared_with_a_plain_model(self, quick, tmp_path):
        for seed in 0, 1:
            row = record(10, 1.0, eval_loss=0.5 + seed)
            write_run(tmp_path / f"plain-{seed}", quick, [row], seed=seed)
            row |= {"eval_loss_ema": 0.25 + seed}
            write_run(tmp_path / f"ema-{seed}", quick, [row], seed=seed, ema=0.9)
        results = results_in(tmp_path)
        best, other = results.answers[0].standings
        assert "ema.decay" in results.groups[best.row].config
        assert (other.verdict, other.difference) == (Verdict.BEHIND, 0.25)

    def test_an_exact_tie_in_a_pick_is_reported(self):
        self.picked("gradient.clip_norm", [1000, 2000])
        (warning, *_) = yaml.safe_load(text_of("warnings.yaml"))["warnings"]
        assert "clip_norm=1000 ties exactly with gradient.clip_norm=2000" in warning


def test_a_run_that_fails_before_its_first_record_ends_neither_the_sweep_nor_its_report():
    table = sweep(unstable, rates(0.01, 1e30), **{"record.every": 12}).table
    assert table.status.tolist() == ["done", "failed"]
    assert decentral.write_report(["sweep"], "report", figures=False).exists()


class TestLoadedTask:
    @pytest.mark.parametrize("budget", [None, {"seconds": 0.05}])
    @pytest.mark.parametrize(("size", "trained", "other"), [(None, 2, 32), (32, 32, None)])
    def test_the_batch_size_of_a_loader_is_not_that_of_the_default(
        self, runner, budget, size, trained, other
    ):
        compare = rates(0.1) | {"budget": budget}
        for _ in range(2):
            (run,) = sweep(with_loader, compare, **{"task.batch_size": size}).runs
            assert (run.config.task.batch_size, len(runner.jobs)) == (trained, 1)
        with pytest.raises(UserError, match=r"the batch size of .* has changed"):
            sweep(with_loader, compare, **{"task.batch_size": other})

    @pytest.mark.parametrize("task", [from_file, streamed])
    def test_a_resume_stops_only_if_the_data_have_changed(self, runner, task):
        write_rows(0)
        sweep(task, rates(0.1))
        sweep(task, rates(0.1))
        Path("rows.pt").unlink()
        sweep(task, rates(0.1))
        write_rows(1)
        with pytest.raises(UserError, match=r"loads .* has changed .* delete the sweep's tasks"):
            sweep(task, rates(0.1, 0.3))
        write_rows(0)
        sweep(task, rates(0.1, 0.3))
        assert len(runner.jobs) == 2

    def test_random_data_get_a_warning_and_repeat_no_run(self, runner):
        for _ in range(2):
            sweep(unseeded, rates(0.1))
        assert len(runner.jobs) == 1
        assert "each call of" in text_of("warnings.yaml")

    def test_runs_without_a_record_of_their_data_are_kept(self, runner):
        sweep(fixed, rates(0.1))
        Path("sweep/tasks.json").unlink()
        sweep(fixed, rates(0.1))
        assert not Path("sweep/warnings.yaml").exists()
        sweep(fixed, rates(0.1, 0.3))
        assert len(runner.jobs) == 2
        assert "no record of the data" in text_of("warnings.yaml")

    def test_a_task_that_fills_a_cache_repeats_no_run(self, runner):
        for _ in range(2):
            sweep(cached, rates(0.1))
        assert (len(runner.jobs), Path("sweep/warnings.yaml").exists()) == (1, False)

    def test_a_process_whose_first_call_fills_a_cache_has_lost_no_setting(self, quick):
        config = load(quick, {"task": {"name": f"{__name__}:cached"}})
        with forked_generators():
            torch.manual_seed(config.seed)
            torch.save(torch.randn(61, 3), "cache.pt")
        task = same_task.driver_task(build(config))
        Path("cache.pt").unlink()
        assert same_task.verify(task) == []

    def test_a_report_names_different_code_of_one_task(self, quick, tmp_path):
        for period in 2, 3:
            keys = {"task": {"name": "mine:task"}, "algorithm__period": period}
            run = write_run(tmp_path / str(period), quick, [record(10, period)], **keys)
            (run / "code").mkdir()
            (run / "code" / "mine.py").write_text(f"def task(): return {period}")
        assert "versions of the code of mine:task" in paragraph(results_in(tmp_path))


class TestEvaluationBatch:
    def sizes(self, task, *values):
        return sweep(task, {"grid": {"task.batch_size": [*values]}})

    def test_a_contrastive_loss_is_evaluated_in_one_batch_size(self, runner):
        self.sizes(pairs, 2, 16)
        comparison = self.sizes(pairs, 2, 16, 32)
        assert [job.point.config.record.batch_size for job in runner.jobs] == [16] * 3
        assert "may be wrong" not in paragraph(comparison.results)

    def test_a_mean_over_samples_keeps_its_config(self, runner):
        self.sizes(fixed, 2, 16)
        assert [job.point.config.record.batch_size for job in runner.jobs] == [None] * 2

    @pytest.mark.parametrize(("loss", "size"), [("mean", None), ("matching", 16)])
    def test_a_random_loss_gets_one_size_only_if_it_depends_on_its_batch(self, loss, size, runner):
        sweep(noisy, {"grid": {"task.batch_size": [4, 16]}}, **{"task.loss": loss})
        assert [job.point.config.record.batch_size for job in runner.jobs] == [size] * 2

    def test_a_batch_size_that_the_user_removes_does_not_return(self):
        sweep(fixed, {"grid": {"task.batch_size": [2, 16]}}, **{"record.batch_size": 5})
        with pytest.raises(UserError):
            self.sizes(fixed, 2, 16)

    def test_a_sweep_that_began_without_one_size_keeps_its_runs_and_says_so(self, runner):
        self.sizes(pairs, 2)
        with pytest.raises(UserError, match=r"batches of different sizes.*new directory"):
            self.sizes(pairs, 2, 16)
        assert len(runner.jobs) == 1
        stored = yaml.safe_load(text_of("compare.yaml"))
        stored["compare"]["grid"]["task.batch_size"] = [2, 16]  # as an earlier release allowed
        Path("sweep/compare.yaml").write_text(yaml.safe_dump(stored))
        comparison = self.sizes(pairs, 2, 16)
        assert len(runner.jobs) == 2
        page = comparison.report(figures=False).read_text()
        for text in paragraph(comparison.results), text_of("winner.yaml"), page:
            assert "batches of 2 and 16 samples" in text


def test_a_pickled_point_gets_the_fields_that_its_release_lacked():
    point = StoredPoint(method="a")
    del point.__dict__["data_hash"]
    assert pickle.loads(pickle.dumps(point)).data_hash is None


def test_only_a_method_with_the_recipe_gets_a_shared_warmup(quick):
    quick["algorithm"] = {"name": "local_sgd", "period": 4, "ddp_warmup": 5}
    methods = {"plain": {}, "recipe": {"algorithm.ddp_recipe": True}}
    points = read_sweep(quick | {"compare": {"methods": methods}}).points
    assert [point.config.algorithm.options.get("ddp_warmup") for point in points] == [None, 5]
    with pytest.raises(UserError, match="is the warm-up of ddp_recipe"):
        read_sweep(quick | {"compare": {}})
