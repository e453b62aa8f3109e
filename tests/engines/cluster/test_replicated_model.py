"""Workers of several processes that each have the whole model (`ray.fsdp=false`)."""

import pytest
import torch

import decentral
from decentral.config.reading import load
from decentral.errors import UserError, WorkerError
from tests.helpers.bucketed_task import CONFIG, assert_same_weights
from tests.helpers.runs import assert_same_records, same_model

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("cluster")]

TWO = load(CONFIG, {"workers": 2, "record.batch_size": 5})
GROUPS = {"name": "adamw", "lr": 0.01, "weight_decay": 0.5}
GROUPS |= {"weight_decay_exclude": "norms_and_biases"}
GROUPS |= {"param_groups": [{"params": "last", "lr": 0.03}]}
CASES = {
    "groups and a loss module": {
        "optimizer": GROUPS,
        "task.feature": "loss_module",
        "gradient.accumulate": 2,
    },
    "three processes": {
        "ray.processes_per_worker": 3,
        "task.feature": "clamps",
        "optimizer.param_groups": [{"params": "scale", "lr": 0.2}],
        "gradient.accumulate": 2,
    },
    "clipping": {"gradient.clip_norm": 0.3, "task.feature": "takes_model"},
    "overlap": {"algorithm.overlap": True, "record.exact_consensus": True},
    "gradients": {"algorithm": {"name": "parallel_sgd"}, "topology": None},
    "fragments between neighbours": {"algorithm": {"name": "noloco", "period": 4, "fragments": 2}},
    "measurements": {
        "task.feature": "strided",
        "gradient.accumulate": 2,
        "norm_test": {"tolerance": 0.5, "every": 2, "max_accumulate": 5},
        "diagnostics": {"every": 4, "gradient_norms": {"batches": 2}},
    },
}


def on_machines(config, **changes):
    processes = max(2, config.ray.processes_per_worker)
    ray = {"processes_per_worker": processes, "fsdp": False}
    return decentral.run(config, engine="ray", ray=CONFIG["ray"] | ray, **changes)


@pytest.mark.parametrize("name", CASES)
@pytest.mark.nightly_except("groups and a loss module")
def test_machines_train_and_evaluate_as_simulated_workers(name):
    config = load(TWO, CASES[name] | {"ray.fsdp": False})
    result, simulated = on_machines(config), decentral.run(config)
    assert_same_weights(result, simulated)
    assert_same_records(result.metrics, simulated.metrics)


@pytest.mark.parametrize("fsdp", [False, True], ids=["replicated", "fsdp"])
@pytest.mark.nightly
def test_machines_send_the_fragments_of_simulated_workers(quick, fsdp):
    """Shards are unequal, and the first layer is so large that a process lacks some fragments."""
    changes = {
        "workers": 2,
        "task": {"name": "digits", "batch_size": 6, "model": {"name": "mlp", "hidden": [7, 2]}},
        "algorithm": {"name": "streaming_diloco", "period": 5, "fragments": 5, "delay": 2},
        "ray": {"processes_per_worker": 3, "fsdp": fsdp, "cpus_per_worker": 0.75},
    }
    config = quick | changes
    assert_same_weights(decentral.run(config, engine="ray"), decentral.run(config))


@pytest.mark.parametrize(
    "method", [{}, CASES["gradients"] | {"gradient.clip_norm": 0.3}], ids=["models", "gradients"]
)
@pytest.mark.nightly
def test_quantized_shards_give_the_same_result_during_and_after_the_backward_pass(method):
    config = load(CONFIG, method | {"algorithm.bits": 4})
    early, late = on_machines(config), on_machines(config, **{"ray.send_early": False})
    assert_same_weights(early, late)
    assert early.metrics.bytes_sent.equals(late.metrics.bytes_sent)


@pytest.mark.nightly
def test_batch_norm_treats_the_processes_as_ddp_does_and_a_resume_cannot_shard_it(tmp_path):
    """The norm sees the inputs, so its running mean is that of a single process."""
    config = load(TWO, {"task.feature": "batch_norm", "checkpoint.every": 8})
    norm, expected = on_machines(config, out=tmp_path).model.norm, decentral.run(config).model.norm
    torch.testing.assert_close(norm.running_mean, expected.running_mean, rtol=1e-9, atol=1e-12)
    assert norm.num_batches_tracked == config.steps
    with pytest.raises(UserError, match=r"keeps its ray\.fsdp"):
        decentral.resume(tmp_path, steps=24, **{"ray.fsdp": True})


@pytest.mark.parametrize(
    "sending", [{}, {"algorithm.bits": 4, "algorithm.overlap": True}], ids=["plain", "both"]
)
@pytest.mark.nightly
def test_machines_resume_exactly(tmp_path, sending):
    changes = {"task.feature": "batch_norm", "buffers": "recalibrate", "checkpoint.every": 5}
    config = load(TWO, changes | sending | {"optimizer": GROUPS})
    on_machines(config, steps=5, out=tmp_path)
    resumed = decentral.resume(tmp_path, steps=24)
    assert same_model(resumed, on_machines(config, steps=24))


@pytest.mark.nightly
def test_machines_with_bits_stay_near_the_exact_run():
    """Shards are quantized in other groups than whole models, so only the size of errors agrees."""
    runs = on_machines(load(TWO, {"algorithm.bits": 8})), decentral.run(TWO)
    runs += (decentral.run(TWO, **{"optimizer.lr": 0}),)
    quantized, exact, initial = (run.model.second.weight for run in runs)
    assert 0 < (quantized - exact).norm() < 0.03 * (exact - initial).norm()


@pytest.mark.nightly
def test_a_machine_that_loses_a_process_in_its_backward_pass_is_replaced(tmp_path):
    config = load(TWO, {"optimizer": GROUPS | {"lr": 0.0, "param_groups": None}})

    def stop_after_the_join(progress):
        if progress.step > 4 and progress.metrics["workers"] == 2:
            progress.stop()

    dying = load(config, {"task.at": 3, "task.flag": f"{tmp_path}/killed", "steps": 20000})
    result = on_machines(dying, callbacks=[stop_after_the_join])
    assert [each["lost"] for each in result.summary["failures"]] == [[1]]
    assert result.metrics.workers.iloc[-1] == 2
    assert_same_weights(result, decentral.run(config))


def test_a_forward_pass_that_makes_the_processes_differ_is_refused():
    with pytest.raises(WorkerError, match=r"changes first\.bias depending on the batch"):
        on_machines(load(TWO, {"task.feature": "initializes"}))
