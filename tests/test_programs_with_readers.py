"""With `ray.readers`, a task trains on the same batches as in the simulator without readers."""

import pytest
import torch
from torch.utils.data import Dataset

import decentral
from tests.helpers import programs
from tests.helpers.programs import PROGRAMS

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("cluster")]

SETTINGS = {"scale": 1.0}


def assert_readers_change_nothing(task, readers=2, tolerance=1e-9, **keys):
    config = {
        "workers": 2,
        "steps": 8,
        "dtype": "float64",
        "task": {"batch_size": 4} | task,
        "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.8},
        "algorithm": {"name": "local_sgd", "period": 3},
        "network": {"compute_ms": 1},
        "record": {"every": 1, "evaluate_every": 4},
    } | keys
    expected = decentral.run(config, engine="sim")
    result = decentral.run(config, engine="ray", ray={"readers": readers})
    assert result.summary.get("warnings", []) == []  # so no worker has read in place of its readers
    assert [*result.metrics.loss] == pytest.approx([*expected.metrics.loss], rel=tolerance)
    states = result.model.state_dict(), expected.model.state_dict()
    torch.testing.assert_close(*states, rtol=tolerance, atol=tolerance)


# Workers with different vocabularies would average different letters, so a run refuses that.
@pytest.mark.parametrize("name", sorted(PROGRAMS.keys() - {"vocabulary_from_set"}))
@pytest.mark.nightly_except("text_classifier")
def test_readers_train_a_program(name):
    if name == "gpt2":
        pytest.importorskip("transformers")
    task = {"name": programs.task, "program": name, **PROGRAMS[name].options}
    if PROGRAMS[name].sampler is not None:
        task["batch_size"] = None
    assert_readers_change_nothing(task, tolerance=PROGRAMS[name].tolerance)


class Lines(Dataset):
    def __len__(self):
        return 23

    def __getitem__(self, index):
        x = torch.tensor([index / 23], dtype=torch.float64)
        return x, SETTINGS["scale"] * x


def lines(worker, epoch):
    return (Lines()[index] for index in range(worker, 23, 2))


def sets_a_global(workers, seed, is_stream: bool):
    SETTINGS["scale"] = 5.0
    train = decentral.Stream(lines) if is_stream else Lines()
    return decentral.Task(torch.nn.Linear(1, 1), torch.nn.functional.mse_loss, train)


@pytest.mark.parametrize("kind", ["dataset", "stream"])
@pytest.mark.nightly_except("dataset")
def test_readers_have_the_settings_that_the_task_function_makes(kind):
    task = {"name": sets_a_global, "is_stream": kind == "stream"}
    assert_readers_change_nothing(task, readers=1)


@pytest.mark.parametrize("name", ["digits", "logistic", "quadratic"])
@pytest.mark.nightly
def test_readers_train_a_built_in_task(name):
    assert_readers_change_nothing({"name": name})


@pytest.mark.nightly
def test_readers_read_a_text(tmp_path):
    (tmp_path / "text.txt").write_text(programs.TEXT * 9)
    assert_readers_change_nothing(
        {"name": "text", "file": str(tmp_path / "text.txt"), "context": 8}
    )


@pytest.mark.nightly
def test_readers_follow_a_change_of_workers():
    task = {"name": sets_a_global, "is_stream": False}
    faults = [{"kind": "kill", "worker": 1, "step": 4}]
    assert_readers_change_nothing(task, faults=faults, on_worker_failure="shrink")


@pytest.mark.nightly
def test_an_asynchronous_worker_forks_readers_beside_its_threads():
    config = {"engine": "ray", "workers": 2, "steps": 200, "ray": {"readers": 2}}
    config |= {"algorithm": "ad_psgd", "topology": "ring", "optimizer": {"name": "sgd", "lr": 0.4}}
    task = {"name": sets_a_global, "is_stream": False, "batch_size": 4}
    result = decentral.run(config, task=task, dtype="float64")
    assert result.summary.get("warnings", []) == []
    assert result.model.weight.item() == pytest.approx(5, abs=0.01)
