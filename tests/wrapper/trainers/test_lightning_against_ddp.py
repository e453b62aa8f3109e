"""Lightning's Trainer does the same with `Average` as with DDP.

Local SGD with period 1 and plain SGD is mathematically DDP. Each row of `OPTIONS` and `CALLBACKS`
trains both ways in float64, and compares weights, buffers, logged metrics and files. The
differences that docs/trainers.md lists are in `LISTED`. Further tests cover what period 1 cannot
show.
"""

import csv
import importlib.util
import inspect
import os
import warnings
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import prune
from torch.utils.data import DataLoader

from decentral import UserError
from tests.helpers.processes import run_on_ranks, torchrun_environment

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not importlib.util.find_spec("lightning"), reason="needs lightning"),
]

OPTIONS = {
    "defaults": {},
    "accumulation": {"accumulate_grad_batches": 2},
    "validation within epochs": {"val_check_interval": 2, "num_sanity_val_steps": 1},
    "rare validation": {"check_val_every_n_epoch": 2, "inference_mode": False},
    "max_steps": {"max_steps": 7, "max_epochs": -1},
    "limits": {"limit_train_batches": 3, "limit_val_batches": 1},
    "overfit_batches": {"overfit_batches": 2},
    "new loaders": {"reload_dataloaders_every_n_epochs": 1, "detect_anomaly": True},
    "fast_dev_run": {"fast_dev_run": 2},
}
PRUNING = {"pruning_fn": "l1_unstructured", "parameter_names": ["weight"], "amount": 0.2}
CALLBACKS = [
    ("EarlyStopping", {"monitor": "held_out", "mode": "max", "patience": 1}),
    ("EMAWeightAveraging", {"decay": 0.8}),
    ("GradientAccumulationScheduler", {"scheduling": {1: 2}}),
    ("LambdaCallback", {}),
    ("LearningRateMonitor", {}),
    ("ModelCheckpoint", {"monitor": "held_out", "save_top_k": 2, "save_last": True}),
    ("ModelCheckpoint", {"every_n_train_steps": 4, "save_top_k": -1, "save_weights_only": True}),
    ("ModelPruning", PRUNING),
    ("ModelPruning", PRUNING | {"prune_on_train_epoch_end": False}),
    ("ModelSummary", {}),
    ("SpikeDetection", {"window": 2, "warmup": 2, "atol": 1e9}),
    ("Timer", {"duration": {"hours": 1}, "interval": "epoch"}),
    ("TQDMProgressBar", {}),
    ("WeightAveraging", {}),
]
NOT_COMPARED = {
    "base classes": "BaseFinetuning BasePredictionWriter Callback Checkpoint ProgressBar",
    "measure the machine": "DeviceStatsMonitor ThroughputMonitor",
    "like their plain variants": "RichModelSummary RichProgressBar",
    "Lightning refuses it with DDP": "BatchSizeFinder",
    "runs with DDP, before the training starts": "LearningRateFinder",
    "on the page": "BackboneFinetuning OnExceptionCheckpoint StochasticWeightAveraging",
}
# Each with a word of its row on the page.
LISTED = {"gradient_clip_val": {"gradient_clip_val": 0.1}, "BatchNorm": {"has_norm": True}}


def make_module(has_norm=False, **methods):
    from lightning.pytorch import LightningModule

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.backbone = nn.Linear(3, 6, dtype=torch.float64)
            self.norm = nn.BatchNorm1d(6, dtype=torch.float64) if has_norm else nn.Identity()
            self.head = nn.Linear(6, 1, dtype=torch.float64)
            self.register_buffer("calls", torch.zeros((), dtype=torch.float64))

        def configure_optimizers(self):
            optimizer = torch.optim.SGD([p for p in self.parameters() if p.requires_grad], lr=0.1)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)]

        def loss(self, x):
            return (self.head(self.norm(self.backbone(x)).tanh()) - x[:, :1]).square().mean()

        def training_step(self, batch, _):
            self.calls += 1
            loss = self.loss(batch)
            self.log("loss", loss, on_step=True, on_epoch=True)
            return loss

        def validation_step(self, batch, _):
            self.log("held_out", self.loss(batch), sync_dist=True)

    return type("Module", (Module,), methods)()


def fit(out, average, module, *callbacks, **options):
    """Train in the group of this process. `Average` comes after the other callbacks."""
    from lightning.pytorch import Trainer, loggers

    from decentral.lightning import Average

    names = [type(callback).__name__ for callback in callbacks]
    usual = {"accelerator": "cpu", "strategy": "ddp_find_unused_parameters_true", "num_nodes": 2}
    usual |= {"devices": 1, "max_epochs": 3, "num_sanity_val_steps": 0, "log_every_n_steps": 2}
    usual |= {"enable_progress_bar": "TQDMProgressBar" in names, "enable_model_summary": False}
    trainer = Trainer(
        callbacks=[*callbacks, *([Average(**average)] if average else [])],
        logger=loggers.CSVLogger(out, "", ""),
        **usual | options,
    )
    data = torch.randn(52, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    trainer.fit(module, DataLoader(data[:40], 4, shuffle=True), DataLoader(data[40:], 3))
    dist.barrier()


def numbers(state):
    return torch.cat([state[name].flatten() for name in sorted(state)]).tolist()


def outcome(out, average, options, callback):
    """Train, and return everything that a user can see afterwards, as a flat dictionary."""
    from lightning.pytorch import callbacks

    options = dict(options)
    module = make_module(options.pop("has_norm", False))
    made = [getattr(callbacks, callback[0])(**callback[1])] if callback else []
    fit(out, average, module, *made, **options)
    seen = {"model": numbers(module.state_dict())}
    for file in out.rglob("*"):
        name = str(file.relative_to(out))
        if "decentral" not in name:
            seen[name] = numbers(torch.load(file)["state_dict"]) if ".ckpt" in name else True
        if name == "metrics.csv":
            rows = csv.DictReader(file.read_text().splitlines())
            seen[name] = [float(row[key] or -1) for row in rows for key in sorted(row)]
    return seen


def differences(folder, options, callback=None, average=None):
    ddp = outcome(folder / "ddp", None, options, callback)
    average = average or {"algorithm": "local_sgd", "period": 1}
    ours = outcome(folder / "ours", average, options, callback)
    assert ours.keys() == ddp.keys()
    tolerances = {name: 1e-6 if name == "metrics.csv" else 1e-12 for name in ddp}  # float32
    return [name for name in ddp if ours[name] != pytest.approx(ddp[name], abs=tolerances[name])]


def as_a_machine(rank, function, *arguments):
    with mock.patch.dict(os.environ, torchrun_environment(rank, 2)), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return function(*arguments)


def on_two_ranks(function, *arguments):
    return run_on_ranks(2, as_a_machine, function, *arguments)


@pytest.mark.parametrize("name", OPTIONS)
@pytest.mark.nightly_except("defaults", "accumulation")
def test_an_option_does_what_it_does_with_ddp(tmp_path, name):
    assert on_two_ranks(differences, tmp_path, OPTIONS[name]) == [[], []]


@pytest.mark.parametrize(
    "average",
    [
        {"algorithm": "parallel_sgd"},
        {"algorithm": "local_sgd", "period": 4, "ddp_recipe": True, "ddp_warmup": 99},
    ],
    ids=["parallel_sgd", "warm-up"],
)
def test_with_averaged_gradients_clipping_and_accumulation_are_those_of_ddp(tmp_path, average):
    options = {"gradient_clip_val": 0.1, "accumulate_grad_batches": 2}
    assert on_two_ranks(differences, tmp_path, options, None, average) == [[], []]


def sent_by(folder, batches):
    from decentral.lightning import Average

    average = Average("parallel_sgd")
    fit(folder, None, make_module(), average, max_steps=2, accumulate_grad_batches=batches)
    return average.optimizer.bytes_sent


def test_accumulated_gradients_are_sent_once(tmp_path):
    assert on_two_ranks(sent_by, tmp_path, 2) == on_two_ranks(sent_by, tmp_path, 1)


@pytest.mark.parametrize("callback", CALLBACKS, ids=[name for name, _ in CALLBACKS])
@pytest.mark.nightly_except("WeightAveraging", "EarlyStopping")
def test_a_callback_does_what_it_does_with_ddp(tmp_path, callback):
    assert on_two_ranks(differences, tmp_path, {}, callback) == [[], []]


def builtin_callbacks():
    from lightning.pytorch import callbacks

    return {name for name, _ in inspect.getmembers(callbacks, inspect.isclass)}


def test_every_callback_of_lightning_has_been_considered():
    known = {name for name, _ in CALLBACKS} | {*" ".join(NOT_COMPARED.values()).split()}
    assert on_two_ranks(builtin_callbacks)[0] == known


@pytest.mark.parametrize("name", LISTED)
def test_the_page_lists_what_differs(tmp_path, name):
    assert "model" in on_two_ranks(differences, tmp_path, LISTED[name])[0]
    page = (Path(__file__).parents[3] / "docs/trainers.md").read_text()
    assert name in page.partition("## Differences from DDP")[2]


DILOCO = {"algorithm": "diloco", "period": 4}


def seen_by_an_earlier_callback(folder):
    from lightning.pytorch import callbacks

    seen = {}

    def looking(name):
        return lambda trainer, module, *_: seen.update({name: numbers(module.state_dict())})

    hooks = "on_train_batch_end", "on_train_epoch_end", "on_train_end"
    module = make_module()
    fit(folder, DILOCO, module, callbacks.LambdaCallback(**{name: looking(name) for name in hooks}))
    return seen, numbers(module.state_dict())


def test_other_callbacks_see_the_mean_at_the_end_of_an_epoch_and_of_the_training(tmp_path):
    (first, end), (second, _) = on_two_ranks(seen_by_an_earlier_callback, tmp_path)
    assert first.pop("on_train_batch_end") != second.pop("on_train_batch_end")
    assert first == second == {"on_train_epoch_end": end, "on_train_end": end}


def unfrozen(folder, average):
    from lightning.pytorch import callbacks

    module = make_module()
    fit(folder, average, module, callbacks.BackboneFinetuning(unfreeze_backbone_at_epoch=1))
    return numbers(module.state_dict())


def test_unfrozen_layers_are_averaged_which_ddp_does_not_do(tmp_path):
    first, second = on_two_ranks(unfrozen, tmp_path / "ddp", None)
    assert first != second
    first, second = on_two_ranks(unfrozen, tmp_path / "ours", DILOCO)
    assert first == second


def pruned(folder):
    from lightning.pytorch import callbacks

    def on_train_batch_start(self, *_):  # so that the workers would rank the weights differently
        [weight] = [p for p in self.backbone.parameters() if p.dim() == 2]
        weight.data[self.global_rank] *= 0.01 if self.global_step else 1.0

    module = make_module(on_train_batch_start=on_train_batch_start)
    fit(folder, DILOCO, module, callbacks.ModelPruning(**PRUNING), limit_val_batches=0)
    return numbers(module.state_dict())


def test_all_workers_prune_the_same_weights(tmp_path):
    first, second = on_two_ranks(pruned, tmp_path)
    assert first == second
    assert first.count(0.0) == 12  # of 24 weights, a fifth of those that are left, three times


def pruned_from_local_weights(folder):
    def on_train_batch_end(self, *_):
        if self.global_step == 2:
            prune.custom_from_mask(self.head, "weight", torch.eye(6)[None, self.global_rank])

    module = make_module(on_train_batch_end=on_train_batch_end)
    with pytest.raises(UserError, match=r"head\.weight_mask differs"):
        fit(folder, DILOCO, module, enable_checkpointing=False)


def test_masks_that_differ_between_workers_are_refused(tmp_path):
    on_two_ranks(pruned_from_local_weights, tmp_path)


def with_another_optimizer(folder):
    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            self.trainer.strategy.setup_optimizers(self.trainer)

    with pytest.raises(UserError, match="that optimizer has been replaced"):
        fit(folder, DILOCO, make_module(on_train_epoch_start=on_train_epoch_start))


def test_another_optimizer_is_refused(tmp_path):
    on_two_ranks(with_another_optimizer, tmp_path)


def with_recipe(folder):
    def adam(module):
        return torch.optim.AdamW(module.parameters(), lr=0.01)

    def trained(average, steps):
        module = make_module(configure_optimizers=adam)
        fit(folder, average, module, max_steps=steps, enable_checkpointing=False)
        return numbers(module.state_dict())

    recipe = {"algorithm": "local_sgd", "period": 50, "ddp_recipe": True, "ddp_warmup": 3}
    share = trained(recipe | {"ddp_warmup": 0.6}, 5)
    return *[[trained(average, steps) for average in (None, recipe)] for steps in (3, 5)], share


@pytest.mark.nightly
def test_ddp_recipe_begins_as_ddp(tmp_path):
    (ddp, ours), (later_ddp, later), share = on_two_ranks(with_recipe, tmp_path)[0]
    assert ours == pytest.approx(ddp, abs=1e-12)
    assert later != pytest.approx(later_ddp, abs=1e-6)
    assert share == pytest.approx(later, abs=1e-12)
