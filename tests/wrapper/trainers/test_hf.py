"""The callback for the Trainer of transformers, in real trainers."""

import importlib.util
import os
import shutil
from contextlib import nullcontext
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

from decentral import Bucket, UserError
from decentral.sites.overview import Overview
from tests.helpers.pretrained import write_model, write_text
from tests.helpers.processes import run_on_ranks, torchrun_environment, with_accelerate, working_in

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not importlib.util.find_spec("transformers"), reason="needs transformers"),
]


class Regression(nn.Linear):
    def __init__(self, *sizes):
        super().__init__(*sizes)
        self.unused = nn.Parameter(torch.ones(2))  # as the pooler of BERT often is

    def forward(self, x, labels, num_items_in_batch=None, **others):
        errors = (super().forward(x) - labels).square() * (labels != -100)
        return {"loss": errors.sum() / (num_items_in_batch or len(x))}


def trainer(out, average: dict[str, Any] | None, *callbacks, **options) -> Any:
    """A trainer in the group of this process. `average`: the arguments of the callback."""
    from transformers import Trainer, TrainingArguments

    from decentral.hf import Average

    torch.manual_seed(0)
    model = Regression(3, 1)
    # Some samples do not count, so processes have unequal numbers of labels.
    data = [
        {"x": x, "labels": x[:1] if x[1] < 0.5 else torch.tensor([-100.0])}
        for x in torch.randn(96, 3)
    ]
    opposite = [{"x": x, "labels": -10 * x[:1]} for x in torch.randn(8, 3)]
    usual = {"max_steps": 10, "learning_rate": 0.05, "lr_scheduler_type": "constant"}
    usual |= {"per_device_train_batch_size": 4, "save_strategy": "no", "use_cpu": True}
    arguments = TrainingArguments(str(out), disable_tqdm=True, **(usual | options))
    own = [] if average is None else [Average(**average)]
    return Trainer(
        model, arguments, train_dataset=data, eval_dataset=opposite, callbacks=[*own, *callbacks]
    )


def trained(one, resume=None) -> list[float]:
    one.train(resume_from_checkpoint=resume)
    dist.barrier()
    return one.model.weight.flatten().tolist()


def with_rank(function, *arguments):
    return function(dist.get_rank(), *arguments)


def on_ranks(n, function, *arguments):
    return run_on_ranks(n, with_accelerate, with_rank, function, *arguments)


def local_sgd(period: int = 4, **options: Any) -> dict[str, Any]:
    return {"algorithm": "local_sgd", "period": period, **options}


def at_a_site(folder) -> dict[str, Any]:
    return local_sgd(over=Bucket(str(folder / "bucket"), grace_s=0, delay=0))


def workers(count: int) -> Any:
    shape = count, dist.get_world_size() // count
    return init_device_mesh("cpu", shape, mesh_dim_names=("worker", "inside"))["worker"]


def with_one_model(rank, folder):
    averages = None, at_a_site(folder), local_sgd(mesh=workers(1))
    return [trained(trainer(folder, average)) for average in averages]


@pytest.mark.smoke
def test_the_processes_of_one_site_or_worker_train_as_ddp_does(tmp_path):
    for ddp, site, worker in on_ranks(2, with_one_model, tmp_path):
        assert site == pytest.approx(ddp, abs=1e-6)
        assert worker == pytest.approx(ddp, abs=1e-6)


def two_by_two(rank, folder):
    """This process's weights before the end, and at the end."""
    from transformers import TrainerCallback

    seen = []

    class Watching(TrainerCallback):
        def on_step_end(self, *_, model, **others):
            seen.append(model.weight.flatten().tolist())

    end = trained(trainer(folder, local_sgd(mesh=workers(2)), Watching()))
    return seen[-1], end


def test_ddp_averages_inside_each_worker_and_training_ends_with_the_mean(tmp_path):
    (a, b, c, d), ends = zip(*on_ranks(4, two_by_two, tmp_path), strict=True)
    assert a == b != c == d
    for end in ends:
        assert end == pytest.approx([(x + y) / 2 for x, y in zip(a, c, strict=True)])


def resumed_elsewhere(rank, folder):
    def diloco(out, **options):
        average = {"algorithm": "diloco", "period": 4}
        return trainer(folder / out, average, save_strategy="steps", save_steps=6, **options)

    good, checkpoint = diloco("good"), folder / "good/checkpoint-6"
    ends = [trained(good)]
    trained(diloco("used", learning_rate=0.5))  # has left another checkpoint-6
    with mock.patch("decentral.wrapper.trainers.training.warn") as warn:
        ends.append(trained(diloco("new"), str(checkpoint)))
        ends.append(trained(good, str(checkpoint)))  # whose optimizer is wrapped already
        ends.append(trained(diloco("used"), str(checkpoint)))
        assert not warn.called
        if rank == 0:
            shutil.rmtree(checkpoint / "decentral")
        dist.barrier()
        without_workers = diloco("new")
        trained(without_workers, str(checkpoint))
        assert "no checkpoint of the workers" in warn.call_args[0][0]
        assert without_workers.optimizer.optimizer.steps == 10
        if rank == 0:
            shutil.copytree(folder / "used/checkpoint-6/decentral", checkpoint / "decentral")
        dist.barrier()
        trained(diloco("new"), str(checkpoint))
        assert "their mean is not the model beside them" in warn.call_args[0][0]
    return ends


def test_a_trainer_resumes_the_workers_of_the_checkpoint_that_it_is_given(tmp_path):
    for whole, *resumed in on_ranks(2, resumed_elsewhere, tmp_path):
        assert resumed == [whole] * 3


def on_own_disks(rank, folder):
    """The machines come back with each other's ranks. Then one has lost its newest checkpoint."""
    os.environ.update(torchrun_environment(rank, 2))

    def diloco():
        options = {"save_strategy": "steps", "save_steps": 6, "save_on_each_node": True}
        one = trainer("out", {"algorithm": "diloco", "period": 4}, **options)
        one.model.register_forward_pre_hook(noisy, with_kwargs=True)
        return one

    def noisy(_, arguments, named):
        return arguments, named | {"x": named["x"] + torch.randn(())}

    with working_in(folder / str(rank)):
        whole = trained(diloco())
        assert trained(diloco(), "out/checkpoint-6") == whole
    with working_in(folder / str(1 - rank)):
        assert trained(diloco(), "out/checkpoint-6") == whole
        if rank:
            shutil.rmtree("out/checkpoint-10")
        with pytest.raises(UserError, match="the step is 10 on rank 0 but 6 on rank 1; name one"):
            trained(diloco(), True)


def test_a_trainer_resumes_on_machines_with_disks_of_their_own(tmp_path):
    on_ranks(2, on_own_disks, tmp_path)


def with_limit(rank, folder):
    os.environ.update(torchrun_environment(rank, 2))
    options = {"save_strategy": "steps", "save_steps": 2, "save_total_limit": 2}
    with working_in(folder / str(rank)):
        trained(trainer("out", {"algorithm": "diloco", "period": 4}, **options))


def test_save_total_limit_applies_to_the_disk_of_each_machine(tmp_path):
    on_ranks(2, with_limit, tmp_path)
    for disk in "01":
        kept = {path.parent.name for path in tmp_path.glob(f"{disk}/out/*/decentral")}
        assert kept == {"checkpoint-8", "checkpoint-10"}


def with_trl(rank, folder, kind, is_local):
    """The adapters at the end, the last metrics, and the collectives of a local step."""
    import trl
    from datasets import Dataset
    from peft import LoraConfig
    from transformers import TrainerCallback

    from decentral.hf import Average

    counts = []

    class Counting(TrainerCallback):
        def on_step_begin(self, *_, optimizer, **others):
            counts.append(optimizer.optimizer.strategy.optimizers.collectives.between_workers())

    words = (folder / "text").read_text().split()
    texts = [" ".join(words[start : start + 3 + start % 7]) for start in range(200)]
    data = {"text": texts}
    if kind == "DPO":
        data = {"prompt": texts[:64], "chosen": texts[64:128], "rejected": texts[128:192]}
    options = {"max_steps": 4, "logging_steps": 4, "per_device_train_batch_size": 2, "bf16": False}
    options |= {"save_strategy": "no", "use_cpu": True, "disable_tqdm": True, "report_to": "none"}
    arguments = getattr(trl, f"{kind}Config")(str(folder), learning_rate=0.01, **options)
    torch.manual_seed(0)
    one = getattr(trl, f"{kind}Trainer")(
        str(folder / "base"),
        args=arguments,
        train_dataset=Dataset.from_dict(data),
        peft_config=LoraConfig(r=2),
        callbacks=[Average(**local_sgd()), Counting()],
    )
    with (
        nullcontext()
        if is_local
        else mock.patch("decentral.wrapper.trainers.trl_metrics.ONLY_METRICS", ())
    ):
        one.train()
    adapters = [p.tolist() for p in one.model.parameters() if p.requires_grad]
    return adapters, one.state.log_history[0], counts[3] - counts[2]


@pytest.mark.skipif(not importlib.util.find_spec("trl"), reason="needs trl")
@pytest.mark.parametrize("kind", ["SFT", "DPO"])
@pytest.mark.nightly
def test_trl_trains_the_same_without_collectives_in_local_steps(tmp_path, kind):
    write_model(tmp_path / "base", write_text(tmp_path / "text"))
    (adapters, logged, count), _ = on_ranks(2, with_trl, tmp_path, kind, True)
    (expected, gathered, before), _ = on_ranks(2, with_trl, tmp_path, kind, False)
    assert adapters == expected
    assert before > count == 0
    assert logged["num_tokens"] == gathered["num_tokens"]
    assert logged["entropy"] == pytest.approx(gathered["entropy"], rel=1e-3)  # a mean of means


def gathered_in_a_subclass(rank, folder):
    import trl
    from datasets import Dataset

    from decentral.hf import Average

    class Gathering(trl.DPOTrainer):
        def _compute_loss(self, *arguments):
            self.gathered = self.accelerator.gather(torch.tensor([1.0 + rank]))
            return super()._compute_loss(*arguments)

    texts = (folder / "text").read_text().split()[:8]
    data = Dataset.from_dict({"prompt": texts, "chosen": texts, "rejected": texts[::-1]})
    options = {"max_steps": 1, "per_device_train_batch_size": 2, "bf16": False, "use_cpu": True}
    arguments = trl.DPOConfig(str(folder), save_strategy="no", report_to="none", **options)
    one = Gathering(
        str(folder / "base"), args=arguments, train_dataset=data, callbacks=[Average(**local_sgd())]
    )
    one.train()
    return one.gathered.tolist()


@pytest.mark.skipif(not importlib.util.find_spec("trl"), reason="needs trl")
def test_a_subclass_of_a_trainer_of_trl_gathers_from_all_processes(tmp_path):
    write_model(tmp_path / "base", write_text(tmp_path / "text"))
    assert on_ranks(2, gathered_in_a_subclass, tmp_path) == [[1.0, 2.0]] * 2


def stopping_early(rank, folder, after, keeps_best):
    """The final model, the best one, and that of a plain trainer. Both stop after step 6.

    after: what stops it: an evaluation, or a callback in a step without one.
    """
    from safetensors.torch import load_file
    from transformers import EarlyStoppingCallback, TrainerCallback

    class Stopping(TrainerCallback):
        def on_step_end(self, args, state, control, **others):
            control.should_training_stop = state.global_step == 6

    stops, every = (EarlyStoppingCallback(), 3) if after == "evaluation" else (Stopping(), 4)
    options = {"eval_strategy": "steps", "eval_steps": every, "metric_for_best_model": "loss"}
    options |= {"save_strategy": "steps", "save_steps": every, "load_best_model_at_end": keeps_best}
    one = trainer(folder, at_a_site(folder), stops, **options)
    end = trained(one)
    assert one.state.global_step == 6
    best = load_file(folder / f"checkpoint-{every}/model.safetensors")["weight"].flatten().tolist()
    joining = trainer(folder, at_a_site(folder), learning_rate=0.0, max_steps=1)
    return end, best, trained(joining), trained(trainer(folder, None, max_steps=6))


@pytest.mark.parametrize("keeps_best", [False, True])
@pytest.mark.parametrize("after", ["evaluation", "step"])
def test_a_site_that_stops_early_contributes_its_last_steps(tmp_path, after, keeps_best):
    [(end, best, of_all, plain)] = on_ranks(1, stopping_early, tmp_path, after, keeps_best)
    overview = Overview(str(tmp_path / "bucket"))
    overview.update()
    assert [closed.counted[0].steps for closed in overview.rounds[0][:2]] == [4, 2]
    assert of_all == pytest.approx(plain, abs=1e-6)
    assert end == pytest.approx(best if keeps_best else plain, abs=1e-6)
