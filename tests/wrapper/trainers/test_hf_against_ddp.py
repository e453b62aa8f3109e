"""The Trainer of transformers does the same with `Average` as with DDP.

Local SGD with period 1 and plain SGD is mathematically DDP. Each row of `OPTIONS` trains both ways
in float64, and compares weights, buffers, logged metrics and files. The differences that
docs/trainers.md lists are in `LISTED`. Further tests cover what period 1 cannot show.
"""

import importlib.util
import json
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn

from decentral import UserError
from tests.helpers.processes import run_on_ranks, with_accelerate

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not importlib.util.find_spec("transformers"), reason="needs transformers"),
]

TIMES = ("runtime", "per_second")
EVALUATES = {"eval_strategy": "steps", "eval_steps": 3}
SAVES = {"save_strategy": "steps", "save_steps": 3}
BEST = EVALUATES | SAVES | {"load_best_model_at_end": True, "metric_for_best_model": "loss"}
OPTIONS = {
    "defaults": {},
    "accumulation": {"gradient_accumulation_steps": 3},
    "epochs": {"max_steps": -1, "num_train_epochs": 2, "logging_strategy": "epoch"},
    "evaluations and checkpoints by epoch": {"eval_strategy": "epoch", "save_strategy": "epoch"},
    "evaluations": EVALUATES | {"eval_on_start": True, "per_device_eval_batch_size": 1},
    "evaluations without token averaging": EVALUATES | {"average_tokens_across_devices": False},
    "checkpoints": SAVES | {"save_total_limit": 2},
    "save_only_model": SAVES | {"save_only_model": True},
    "best model": BEST | {"save_total_limit": 1},
    "only better checkpoints": BEST | {"save_strategy": "best", "load_best_model_at_end": False},
    "early stopping": BEST | {"callback": "EarlyStoppingCallback"},
    "schedule": {"lr_scheduler_type": "cosine", "warmup_steps": 2, "weight_decay": 0.1},
    "plateau": EVALUATES
    | {"lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": {"patience": 0}},
    "counted tokens": {"include_num_input_tokens_seen": "all"},
    "dropped batches": {"dataloader_drop_last": True, "per_device_train_batch_size": 5},
    "no search for unused parameters": {"ddp_find_unused_parameters": False},
    "a callback evaluates": {"callback": "Evaluating"},
    "a callback writes": EVALUATES | SAVES | {"callback": "Clamping"},
}
# Each with a word of its row on the page.
LISTED = {
    "max_grad_norm": {"max_grad_norm": 0.1},
    "average_tokens_across_devices": {"masked": True},
}


class Regression(nn.Linear):
    main_input_name = "x"

    def __init__(self):
        super().__init__(3, 1, dtype=torch.float64)
        self.register_buffer("calls", torch.zeros((), dtype=torch.float64))

    def forward(self, x, labels, num_items_in_batch=None, **others):
        self.calls += self.training
        errors = (super().forward(x) - labels).square() * (labels != -100)
        return {"loss": errors.sum() / (num_items_in_batch or len(x))}


def samples(count, sign, masked):
    inputs = torch.randn(count, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    ignored = torch.tensor([-100.0], dtype=torch.float64)
    return [{"x": x, "labels": ignored if masked and x[1] > 0.5 else sign * x[:1]} for x in inputs]


def make_trainer(out, average, *callbacks, callback=None, masked=False, **options):
    import transformers

    from decentral.hf import Average

    class Evaluating(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **others):
            if state.global_step % 3 == 0:
                trainer.evaluate()

    class Clamping(transformers.TrainerCallback):
        def on_evaluate(self, *_, model, **others):
            model.weight.data.clamp_(-0.05, 0.05)

    if callback is not None:
        kinds = {"Evaluating": Evaluating, "Clamping": Clamping}
        callbacks = [*callbacks, (kinds.get(callback) or getattr(transformers, callback))()]
    usual = {"max_steps": 8, "optim": "sgd", "learning_rate": 0.1, "max_grad_norm": 0}
    usual |= {"per_device_train_batch_size": 4, "save_strategy": "no", "logging_steps": 2}
    usual |= {"use_cpu": True, "disable_tqdm": True}
    torch.manual_seed(0)
    trainer = transformers.Trainer(
        Regression(),
        transformers.TrainingArguments(str(out), **usual | options),
        train_dataset=samples(48, 1, masked),
        eval_dataset=samples(12, -3, masked=True),  # its loss rises, so the best model is early
        callbacks=[*callbacks, *([Average(**average)] if average else [])],
    )
    return trainer


def numbers(state):
    return torch.cat([state[name].flatten() for name in sorted(state)]).tolist()


def outcome(out, average, options):
    """Train, and return everything that a user can see afterwards, as a flat dictionary."""
    from safetensors.torch import load_file

    trainer = make_trainer(out, average, **options)
    before = trainer.args.to_dict()
    trainer.train()
    dist.barrier()
    assert trainer.args.to_dict() == before
    seen = {"model": numbers(trainer.model.state_dict())}
    for number, line in enumerate(trainer.state.log_history):
        names = [name for name in line if not name.endswith((*TIMES, "grad_norm"))]
        seen |= {f"log {number} {name}": line[name] for name in names}
    for file in out.rglob("*"):
        name = str(file.relative_to(out))
        if "decentral" in name and not options.get("save_only_model"):
            continue
        seen[name] = True
        if file.name == "model.safetensors":
            seen[name] = numbers(load_file(file))
        elif file.name == "trainer_state.json":
            seen[name] = json.loads(file.read_text())["best_global_step"]
    return seen


def differences(folder, options, average=None):
    ddp = outcome(folder / "ddp", None, options)
    ours = outcome(folder / "ours", average or {"algorithm": "local_sgd", "period": 1}, options)
    assert ours.keys() == ddp.keys()
    # The trainer sums the losses that it logs in float32.
    tolerances = {name: 1e-5 if name.startswith("log") else 1e-12 for name in ddp}
    return [name for name in ddp if ours[name] != pytest.approx(ddp[name], abs=tolerances[name])]


def on_two_ranks(function, *arguments):
    return run_on_ranks(2, with_accelerate, function, *arguments)


@pytest.mark.parametrize("name", OPTIONS)
@pytest.mark.nightly_except("defaults", "best model", "a callback writes")
def test_the_trainer_does_what_it_does_with_ddp(tmp_path, name):
    assert on_two_ranks(differences, tmp_path, OPTIONS[name]) == [[], []]


def sent_by(folder, options):
    trainer = make_trainer(folder, {"algorithm": "parallel_sgd"}, **options)
    trainer.train()
    return trainer.optimizer.optimizer.bytes_sent


@pytest.mark.parametrize(
    "average",
    [
        {"algorithm": "parallel_sgd"},
        {"algorithm": "local_sgd", "period": 4, "ddp_recipe": True, "ddp_warmup": 9},
    ],
    ids=["parallel_sgd", "warm-up"],
)
def test_with_averaged_gradients_clipping_and_accumulation_are_those_of_ddp(tmp_path, average):
    options = {"max_grad_norm": 0.1, "masked": True, "gradient_accumulation_steps": 3}
    options |= {"optim": "adamw_torch"}
    assert on_two_ranks(differences, tmp_path, options, average) == [[], []]


def test_accumulated_gradients_are_sent_once(tmp_path):
    accumulated = on_two_ranks(sent_by, tmp_path, {"gradient_accumulation_steps": 3})
    assert accumulated == on_two_ranks(sent_by, tmp_path, {})


@pytest.mark.parametrize("name", LISTED)
def test_the_page_lists_what_differs(tmp_path, name):
    assert "model" in on_two_ranks(differences, tmp_path, LISTED[name])[0]
    page = (Path(__file__).parents[3] / "docs/trainers.md").read_text()
    assert name in page.partition("## Differences from DDP")[2]


def seen_by_an_earlier_callback(folder):
    from transformers import TrainerCallback

    seen = {}

    class Looking(TrainerCallback):
        def on_step_end(self, args, state, control, model, **others):
            if state.global_step == 3:
                seen["local"] = numbers(model.state_dict())
                trainer.evaluate()
                assert numbers(model.state_dict()) == seen["local"]

        def on_prediction_step(self, *_, model, **others):
            seen["evaluated"] = numbers(model.state_dict())

        def on_epoch_end(self, args, state, control, model, **others):
            seen.setdefault("epoch", numbers(model.state_dict()))

        def on_train_end(self, *_, model, **others):
            seen["end"] = numbers(model.state_dict())

    trainer = make_trainer(folder, {"algorithm": "local_sgd", "period": 5}, Looking())
    trainer.train()
    assert seen["end"] == numbers(trainer.model.state_dict())
    return seen


def test_other_callbacks_see_the_mean_in_evaluations_and_at_the_ends(tmp_path):
    first, second = on_two_ranks(seen_by_an_earlier_callback, tmp_path)
    local = torch.tensor([first.pop("local"), second.pop("local")], dtype=torch.float64)
    assert not local[0].equal(local[1])
    assert first == second
    assert first["evaluated"] == pytest.approx(local.mean(0).tolist(), abs=1e-12)


def after_a_reset(folder):
    """Zero the weights in an evaluation, and take the remaining steps with a rate of 0."""
    from transformers import TrainerCallback

    class Resetting(TrainerCallback):
        def on_evaluate(self, args, state, control, model, **others):
            if state.global_step == 3:
                model.weight.data.zero_()

        def on_step_begin(self, args, state, control, optimizer, **others):
            for group in optimizer.param_groups if state.global_step >= 3 else ():
                group["lr"] = 0.0

    def weights(out, checkpoint=None):
        diloco = {"algorithm": "diloco", "period": 2}
        trainer = make_trainer(folder / out, diloco, Resetting(), **EVALUATES, **SAVES)
        trainer.train(checkpoint)
        dist.barrier()
        return trainer.model.weight.flatten().tolist()

    return weights("whole"), weights("resumed", str(folder / "whole/checkpoint-3"))


def test_a_change_of_the_mean_stays_and_gives_the_outer_optimizer_no_momentum(tmp_path):
    assert on_two_ranks(after_a_reset, tmp_path) == [([0.0] * 3, [0.0] * 3)] * 2


def with_another_optimizer(folder):
    from transformers import TrainerCallback

    class Replacing(TrainerCallback):
        def on_step_end(self, *_, model, **others):
            trainer.optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    trainer = make_trainer(folder, {"algorithm": "local_sgd", "period": 4}, Replacing())
    with pytest.raises(UserError, match="that optimizer has been replaced"):
        trainer.train()


def test_another_optimizer_is_refused(tmp_path):
    on_two_ranks(with_another_optimizer, tmp_path)


def with_warmups(folder):
    recipe = {"algorithm": "local_sgd", "period": 50, "ddp_recipe": True}
    models = []
    for warmup in ({}, {"ddp_warmup": 2}, {"ddp_warmup": 3}):
        trainer = make_trainer(folder, recipe | warmup, max_steps=20, save_strategy="no")
        trainer.train()
        models.append(numbers(trainer.model.state_dict()))
    return models


@pytest.mark.nightly
def test_the_default_warmup_of_ddp_recipe_is_a_tenth_of_the_trainers_steps(tmp_path):
    default, tenth, longer = on_two_ranks(with_warmups, tmp_path)[0]
    assert default == pytest.approx(tenth, abs=1e-12)
    assert default != pytest.approx(longer, abs=1e-6)


def with_recipe(folder):
    options = {"optim": "adamw_torch_fused", "save_strategy": "steps", "save_steps": 3}
    recipe = {"algorithm": "local_sgd", "period": 50, "ddp_recipe": True, "ddp_warmup": 3}
    ddp, ours = (outcome(folder / str(bool(a)), a, options) for a in (None, recipe))
    resumed = make_trainer(folder / "resumed", recipe, **options)
    resumed.train(resume_from_checkpoint=str(folder / "True/checkpoint-6"))
    return ddp, ours, numbers(resumed.model.state_dict())


@pytest.mark.nightly
def test_ddp_recipe_begins_as_ddp_and_logs_the_users_rate(tmp_path):
    ddp, ours, resumed = on_two_ranks(with_recipe, tmp_path)[0]
    for name in (name for name in ddp if "learning_rate" in name or "-3/model.s" in name):
        assert ours[name] == pytest.approx(ddp[name], abs=1e-12), name
    assert ours["model"] != pytest.approx(ddp["model"], abs=1e-6)
    assert resumed == pytest.approx(ours["model"], abs=1e-12)
