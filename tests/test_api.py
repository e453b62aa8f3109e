"""`decentral.run` from Python: its arguments, its result, and what it leaves unchanged."""

from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from torch import nn

import decentral
from decentral import topology as topologies
from decentral.tasks import digits
from tests.helpers.runs import Diary, python, same_model, without_time

ROOT = Path(__file__).parents[1]


def same_metrics(one, other):
    return without_time(one).equals(without_time(other))


@pytest.mark.slow
def test_a_mapping_a_path_and_a_string_are_the_same_config(quick, tmp_path):
    path = tmp_path / "config.yaml"
    path.write_text(yaml.safe_dump(quick))
    results = [decentral.run(source, steps=6) for source in (quick, path, str(path))]
    assert all(same_metrics(results[0], other) for other in results[1:])
    assert all(same_model(results[0], other) for other in results[1:])


@pytest.mark.slow
def test_overrides_reach_the_run(quick):
    overrides: dict[str, Any] = {"algorithm.period": 2, "record.every": 2}
    result = decentral.run(quick, steps=6, **overrides)
    assert result.metrics.step.tolist() == [2, 4, 6]
    assert result.metrics.period.tolist() == [2, 2, 2]
    assert result.config.steps == 6
    assert result.summary["final"]["step"] == 6


@pytest.mark.slow
def test_the_model_is_the_average_and_ready_to_use(quick):
    """On the test set it has the accuracy and the loss of the last record."""
    result = decentral.run(quick)
    test = digits(workers=4, seed=0).test
    assert isinstance(test, torch.utils.data.TensorDataset)
    x, y = test.tensors
    result.model.eval()
    with torch.no_grad():
        output = result.model(x.double())
    final = result.summary["final"]
    assert nn.functional.cross_entropy(output, y).item() == pytest.approx(final["eval_loss"])
    accuracy = (output.argmax(1) == y).double().mean().item()
    assert accuracy == pytest.approx(final["eval_accuracy"], abs=1e-6)
    assert 0.3 < accuracy < 1


@pytest.mark.slow
def test_without_out_nothing_is_written(quick, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    quick["checkpoint"] = {"every": 3}
    result = decentral.run(quick, steps=6)
    assert result.directory is None
    assert list(tmp_path.iterdir()) == []


def test_a_wrong_input_raises_before_anything_starts(quick, tmp_path):
    watcher = Diary()
    wrong: dict[str, Any] = {"algorithm.period": 0}
    with pytest.raises(decentral.UserError) as refused:
        decentral.run(quick, out=tmp_path / "run", watcher=watcher, **wrong)
    assert refused.value.key == "algorithm.period"
    assert isinstance(refused.value, ValueError)
    assert watcher.entries == []
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_a_watcher_hears_begin_then_every_segment_then_end(quick):
    diary = Diary()
    decentral.run(quick, steps=10, watcher=diary)
    # Segments end at an average (period 4), a record (every 3), the last step, and one step before
    # the last average, where the workers' own models are evaluated.
    segments = [(3, 3), (4, None), (6, 6), (7, None), (8, None), (9, 9), (10, 10)]
    expected = [("begin", 10, 0), *[("advance", *s) for s in segments], ("end",)]
    assert diary.entries[1:] == expected  # after the line that says where it runs


@pytest.mark.slow
def test_a_watcher_may_stop_the_run_between_segments(quick, tmp_path):
    diary = Diary(stop_at=4)
    result = decentral.run(quick, out=tmp_path, watcher=diary)
    assert result.summary["status"] == "stopped"
    assert result.metrics.step.tolist() == [3]
    told = f"stopped at step 4; checkpoint in {tmp_path / 'checkpoints/step-00000004'}"
    assert diary.entries[-2:] == [("say", told), ("end",)]

    again = Diary()
    decentral.resume(tmp_path, watcher=again)
    assert again.entries[1] == ("say", "resuming from step 4")
    assert again.entries[3] == ("begin", 24, 4)


@pytest.mark.slow
def test_a_run_stopped_at_its_last_step_is_done(quick):
    result = decentral.run(quick, steps=8, watcher=Diary(stop_at=8))
    assert result.summary["status"] == "done"


@pytest.mark.slow
def test_a_watcher_hears_the_end_of_a_run_that_fails(quick):
    class Failing(Diary):
        def advance(self, step, record):
            raise RuntimeError("no more")

    diary = Failing()
    with pytest.raises(RuntimeError, match="no more"):
        decentral.run(quick, watcher=diary)
    assert diary.entries[1:] == [("begin", 24, 0), ("end",)]


@pytest.mark.slow
def test_a_topology_that_only_the_clock_uses_is_reported(quick):
    diary = Diary()
    local: dict[str, Any] = {"algorithm.name": "local_sgd"}
    decentral.run(quick, steps=4, watcher=diary, **local)
    said = "local_sgd does not use the topology; ring is only for the simulated clock"
    assert diary.entries[1] == ("say", said)


@pytest.mark.slow
def test_the_seed_determines_the_run(quick):
    one, same, other = (decentral.run(quick, steps=6, seed=seed) for seed in (5, 5, 6))
    assert same_metrics(one, same)
    assert same_model(one, same)
    assert not same_metrics(one, other)


@pytest.mark.slow
def test_the_seed_alone_decides_what_a_model_draws(quick, monkeypatch):
    """Dropout does not depend on the state of torch's global generator."""

    def make(workers, seed):
        task = digits(workers, seed)
        task.model = nn.Sequential(nn.Dropout(0.5), task.model)
        return task

    monkeypatch.setattr("decentral.tasks.build.TASKS", {"mine": make})
    quick["task"] = {"name": "mine", "batch_size": 4}
    one = decentral.run(quick, steps=3)
    torch.rand(5)
    assert same_model(one, decentral.run(quick, steps=3))
    assert not same_model(one, decentral.run(quick, steps=3, seed=1))


@pytest.mark.slow
@pytest.mark.parametrize("out", [False, True])
def test_a_run_leaves_torchs_generator_and_settings_as_they_were(quick, tmp_path, out):
    torch.manual_seed(17)
    state, dtype = torch.get_rng_state(), torch.get_default_dtype()
    decentral.run(quick, steps=6, out=tmp_path / "run" if out else None)
    assert torch.equal(torch.get_rng_state(), state)
    assert torch.get_default_dtype() == dtype
    assert torch.is_grad_enabled()


@pytest.mark.slow
def test_a_tasks_own_model_is_not_trained(quick, monkeypatch):
    task = digits(workers=4, seed=0)
    before = [parameter.clone() for parameter in task.model.parameters()]
    monkeypatch.setattr("decentral.tasks.build.TASKS", {"mine": lambda workers, seed: task})
    quick["task"] = {"name": "mine", "batch_size": 4}
    decentral.run(quick, steps=3)
    for parameter, value in zip(task.model.parameters(), before, strict=True):
        assert parameter.dtype == value.dtype == torch.float32
        assert torch.equal(parameter, value)


def test_one_line_of_a_topology_is_public():
    assert topologies.build(4, "ring").n == 4


@pytest.mark.slow
def test_public_names_are_there():
    assert dir(decentral) == sorted(decentral.__all__)  # what completion shows
    for name in decentral.__all__:
        assert getattr(decentral, name) is not None
    with pytest.raises(AttributeError, match="no attribute 'nothing'"):
        decentral.nothing  # noqa: B018


HEAVY = "[m for m in ('torch', 'ray', 'matplotlib', 'sklearn', 'pandas') if m in sys.modules]"


@pytest.mark.slow
@pytest.mark.parametrize("words", [None, ["--help"], ["run", "no such.yaml"]])
def test_an_import_a_help_and_a_mistake_in_a_config_need_no_heavy_imports(words):
    code = f"""
import sys, decentral
from decentral.errors import UserError
if {words}:
    from decentral.cli import app
    try:
        app({words}, standalone_mode=False)
    except UserError:
        print("told")
print({HEAVY})
"""
    *said, heavy = python("-c", code).splitlines()
    assert heavy == "[]"
    assert ("told" in said) == (words == ["run", "no such.yaml"])


@pytest.mark.system
def test_a_run_imports_no_ray_no_plotting_no_scikit_learn_and_no_compiler():
    """These imports would add seconds to the start of each run. torch._dynamo is the compiler."""
    code = """
import sys, decentral
decentral.run({
    "workers": 2, "steps": 2, "engine": "sim", "task": {"name": "digits"},
    "optimizer": {"name": "adam", "lr": 0.1}, "algorithm": {"name": "gossip_sgd"},
    "lr_schedule": {"name": "cosine", "T_max": 2}, "topology": {"name": "ring"},
})
names = ('ray', 'matplotlib', 'sklearn', 'torch._dynamo', 'decentral.sites.format_1')
print([m for m in names if m in sys.modules])
"""
    assert python("-c", code) == "[]\n"
