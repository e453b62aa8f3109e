"""The callback for Lightning's Trainer, in real trainers, against plain loops with `wrap`."""

import importlib.util
import os
import warnings
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import decentral
from decentral import Bucket, UserError
from decentral.sites.overview import Overview
from tests.helpers.processes import run_on_ranks, torchrun_environment, working_in

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not importlib.util.find_spec("lightning"), reason="needs lightning"),
]

DILOCO = {"algorithm": "diloco", "period": 4, "lr": 0.7}
EPOCHS, BATCHES = 3, 7  # of two workers
same = partial(pytest.approx, abs=1e-9, rel=0)


def network(dtype=torch.float64) -> nn.Module:
    torch.manual_seed(0)
    # A bias before the norm would have a gradient of rounding errors, which Adam makes large.
    first = nn.Linear(3, 5, bias=False)
    layers = first, nn.BatchNorm1d(5), nn.Tanh(), nn.Dropout(0.2), nn.Linear(5, 1)
    return nn.Sequential(*layers).to(dtype)


def samples(count=56, dtype=torch.float64) -> Any:
    return torch.randn(count, 3, dtype=dtype, generator=torch.Generator().manual_seed(count))


def loader(dtype=torch.float64) -> DataLoader:
    data = samples(dtype=dtype)
    return DataLoader(data, 4, sampler=DistributedSampler(data))


def loss_of(model, x):
    return (model(x) - x[:, :1]).square().mean()


def optimizers_of(model, count=1):
    parameters = [*model.parameters()]
    made = [torch.optim.AdamW(parameters[n::count], lr=0.05) for n in range(count)]
    return made, torch.optim.lr_scheduler.ExponentialLR(made[0], 0.9)


def numbers(state) -> list[float]:
    return torch.cat([t.flatten() for t in state.values() if t.is_floating_point()]).tolist()


def module(optimizers=0, dtype=torch.float64, **methods) -> Any:
    """optimizers: how many it steps by itself; 0 leaves one to Lightning."""
    from lightning.pytorch import LightningModule

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model, self.validated = network(dtype), []
            self.automatic_optimization = not optimizers

        def configure_optimizers(self):
            made, scheduler = optimizers_of(self.model, optimizers or 1)
            return made, [{"scheduler": scheduler, "interval": "step"}]

        def training_step(self, batch, _):
            loss = loss_of(self.model, batch)
            if optimizers:
                own: Any = self.optimizers() if optimizers > 1 else [self.optimizers()]
                self.zero_grad()
                self.manual_backward(loss)
                for optimizer in own:
                    with optimizer.toggle_model():
                        optimizer.step()
                self.lr_schedulers().step()
            return loss

        def validation_step(self, batch, _):
            self.validated.append(float(loss_of(self.model, batch)))

    return type("Module", (Module,), methods)()


def trainer(average: dict[str, Any] | None, *callbacks, **options) -> Any:
    """A trainer in the group of this process, which is a machine of its own."""
    from lightning.pytorch import Trainer

    from decentral.lightning import Average

    n = dist.get_world_size()
    os.environ.update(torchrun_environment(dist.get_rank(), n))
    usual = {"accelerator": "cpu", "strategy": "ddp", "devices": 1, "num_nodes": n}
    usual |= {"max_epochs": EPOCHS, "logger": False, "num_sanity_val_steps": 0}
    usual |= {"enable_progress_bar": False, "enable_model_summary": False}
    usual |= {"enable_checkpointing": any("Checkpoint" in type(c).__name__ for c in callbacks)}
    own = [] if average is None else [Average(**average)]
    return Trainer(callbacks=[*own, *callbacks], use_distributed_sampler=False, **usual | options)


def held_out(dtype=torch.float64) -> DataLoader:
    return DataLoader(samples(9, dtype), 9, generator=torch.Generator())


def fitted(one, model=None, resume=None, dtype=torch.float64) -> tuple[list[float], list[float]]:
    """The model at the end, and its validation losses."""
    model = model or module()
    torch.manual_seed(dist.get_rank() + (100 if resume else 0))
    one.fit(model, loader(dtype), held_out(dtype), ckpt_path=resume)
    return numbers(model.state_dict()), model.validated


def plain_loop(average, accumulate=1, clip=None, optimizers=1, ddp=False):
    """The same without Lightning, and the mean after each step."""
    model, data, validated, means = network(), loader(), [], {}
    forward = DistributedDataParallel(model) if ddp else model
    made, scheduler = optimizers_of(model, optimizers)
    optimizer = decentral.wrap(model, made, **average)
    torch.manual_seed(dist.get_rank())
    for epoch in range(EPOCHS):
        data.sampler.set_epoch(epoch)
        total = 0.0
        for number, batch in enumerate(data, 1):
            loss = loss_of(forward, batch) / accumulate
            loss.backward()
            total += loss.detach()
            if number % accumulate == 0 or number == len(data):
                if clip:
                    nn.utils.clip_grad_norm_(model.parameters(), clip)
                optimizer.step(loss=total)
                optimizer.zero_grad()
                scheduler.step()
                total = 0.0
                with optimizer.averaged():
                    means[optimizer.steps] = numbers(model.state_dict())
        with optimizer.averaged(), torch.no_grad():
            validated.append(float(loss_of(model.eval(), samples(9))))
        model.train()
    optimizer.average()
    return numbers(model.state_dict()), validated, means


def in_own_environment(rank, function, *arguments):
    with mock.patch.dict(os.environ), warnings.catch_warnings():  # other tests use the process too
        warnings.simplefilter("ignore")
        return function(*arguments)


def on_ranks(n, function, *arguments):
    return run_on_ranks(n, in_own_environment, function, *arguments)


def every(folder, **options) -> Any:
    from lightning.pytorch.callbacks import ModelCheckpoint

    return ModelCheckpoint(folder, "{step}", **{"save_top_k": -1} | options)


def stops_and_resumes(folder, average, optimizers, options, saves, step):
    arguments = options.get("accumulate_grad_batches", 1), options.get("gradient_clip_val")
    end, validated, means = plain_loop(average, *arguments, optimizers or 1)
    whole = fitted(trainer(average, every(folder, **saves), **options), module(optimizers))
    assert whole[0] == same(end)
    assert "val_check_interval" in options or whole[1] == same(validated)
    file = folder / f"step={step * (optimizers or 1)}.ckpt"
    assert numbers(torch.load(file)["state_dict"]) == same(means[step])
    with mock.patch("decentral.wrapper.trainers.training.warn") as warn:
        resumed = fitted(trainer(average, **options), module(optimizers), file)
    assert not warn.called
    assert resumed[0] == same(end)
    assert resumed[1][-1] == same(whole[1][-1])


def steps(count):
    return {"every_n_train_steps": count}


CLIPPED = {"accumulate_grad_batches": 2, "gradient_clip_val": 0.3}
STREAMING = {"algorithm": "streaming_diloco", "period": 4, "fragments": 2, "delay": 1}
CASES = {
    "after an epoch": (DILOCO, 0, {}, {}, 7),
    "in the first epoch": (DILOCO, 0, {}, steps(5), 5),
    "in a later epoch, with accumulation and clipping": (DILOCO, 0, CLIPPED, steps(3), 6),
    "after the last batch": (STREAMING, 0, {}, steps(7), 7),
    "after a validation": (DILOCO, 0, {"val_check_interval": 3}, {}, 10),
    "with max_steps": (DILOCO, 0, {"max_steps": 21, "max_epochs": -1}, {}, 7),
    "manual": ({"algorithm": "gradient_tracking", "topology": "ring"}, 1, {}, steps(9), 9),
    "two optimizers": (DILOCO, 2, {}, steps(18), 9),
    "a method that needs the loss": (
        {"algorithm": "gossip_aga", "topology": "ring"},
        0,
        {},
        {},
        14,
    ),
}


@pytest.mark.parametrize(
    ("average", "optimizers", "options", "saves", "step"),
    CASES.values(),
    ids=CASES,
)
@pytest.mark.nightly_except("after an epoch")
def test_lightning_equals_a_plain_loop_also_after_a_stop(
    tmp_path, average, optimizers, options, saves, step
):
    """Shuffled batches, dropout, BatchNorm and a schedule. Validation and files have the mean."""
    on_ranks(2, stops_and_resumes, tmp_path, average, optimizers, options, saves, step)


def in_mixed_precision():
    """Worker 1 has an infinity in step 3, which is local, and in step 8, which averages."""
    from lightning.pytorch.plugins import MixedPrecision

    def loss_at(model, batch, number):
        overflows = dist.get_rank() == 1 and number in (2, 7)
        return loss_of(model, batch).float() * (torch.inf if overflows else 1)

    def training_step(self, batch, _):
        return loss_at(self.model, batch, self.global_step)

    model, data, scaler = (
        network(torch.float32),
        loader(torch.float32),
        torch.GradScaler("cpu", 8.0),
    )
    made, scheduler = optimizers_of(model)
    optimizer = decentral.wrap(model, made, **DILOCO)
    torch.manual_seed(dist.get_rank())
    for epoch in range(2):
        data.sampler.set_epoch(epoch)
        for number, batch in enumerate(data, epoch * BATCHES):
            optimizer.zero_grad()
            with torch.autocast("cpu", torch.float16):
                loss = loss_at(model, batch, number)
            scaler.scale(loss).backward()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 0.3)
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
    optimizer.average()
    assert (optimizer.steps, scaler.get_scale()) == (13, [8, 2][dist.get_rank()])
    precision = MixedPrecision("16-mixed", "cpu", torch.GradScaler("cpu", 8.0))
    one = trainer(DILOCO, plugins=precision, gradient_clip_val=0.3, max_epochs=2)
    end, _ = fitted(one, module(0, torch.float32, training_step=training_step), None, torch.float32)
    assert end == numbers(model.state_dict())


@pytest.mark.smoke
def test_mixed_precision_with_clipping_equals_a_plain_loop():
    on_ranks(2, in_mixed_precision)


def two_by_two(folder):
    def mesh():
        return init_device_mesh("cpu", (2, 2), mesh_dim_names=("worker", "inside"))["worker"]

    end, _, _ = plain_loop(DILOCO | {"mesh": mesh()}, ddp=True)
    # Lightning validates through DDP, which gives all processes the buffers of the first.
    dist.broadcast_object_list(end, 0)
    assert fitted(trainer(DILOCO | {"mesh": mesh}, every(folder)))[0] == same(end)
    resumed, _ = fitted(trainer(DILOCO | {"mesh": mesh}), resume=next(folder.glob("step=4.*")))
    assert resumed == same(end)


def test_ddp_averages_inside_each_worker(tmp_path):
    on_ranks(4, two_by_two, tmp_path)


def on_own_disks(folder):
    """Each machine keeps the last checkpoint. They come back with each other's ranks."""
    from lightning.pytorch import Callback

    class Saving(Callback):
        def on_train_epoch_end(self, one, _):
            if one.current_epoch < 2:
                one.save_checkpoint("gone.ckpt")
                one.save_checkpoint("last.ckpt")
                one.strategy.remove_checkpoint("gone.ckpt")

    rank = dist.get_rank()
    with working_in(folder / str(rank)):
        whole = fitted(trainer(DILOCO, Saving()))
        assert sorted(os.listdir()) == ["decentral", "last.ckpt"]
        assert [part.name for part in Path().glob("decentral/*/*/*")] == [f"worker-{rank}"]
    dist.barrier()
    with working_in(folder / str(1 - rank)):
        assert fitted(trainer(DILOCO), resume="last.ckpt")[0] == whole[0]
        with pytest.raises(UserError, match="the step is 14 on rank 0 but 0 on rank 1"):
            fitted(trainer(DILOCO), resume=None if rank else "last.ckpt")


@pytest.mark.nightly
def test_machines_with_disks_of_their_own_resume_exactly(tmp_path):
    on_ranks(2, on_own_disks, tmp_path)


def with_moving_average(folder):
    from lightning.pytorch import callbacks

    def averaging():
        return callbacks.WeightAveraging(avg_fn=torch.optim.swa_utils.get_ema_avg_fn(0.8))

    _, _, means = plain_loop(DILOCO)
    expected = torch.tensor(means[1], dtype=torch.float64)
    for step in range(2, 22):  # the mean of moving averages is the moving average of means
        expected.lerp_(torch.tensor(means[step], dtype=torch.float64), 0.2)
    end, validated = fitted(trainer(DILOCO, averaging(), every(folder)))
    assert end == same(expected.tolist())
    assert numbers(torch.load(folder / "step=21.ckpt")["state_dict"]) == same(end)
    resumed = fitted(trainer(DILOCO, averaging()), resume=folder / "step=7.ckpt")
    assert resumed == (same(end), same(validated[1:]))


@pytest.mark.nightly
def test_the_moving_average_of_lightning_is_that_of_all_workers(tmp_path):
    on_ranks(2, with_moving_average, tmp_path)


def collectives_in_local_steps():
    from lightning.pytorch import Callback

    counts = []

    class Counting(Callback):
        def on_train_batch_start(self, one, *_):
            collectives = one.callbacks[0].optimizer.strategy.optimizers.collectives
            counts.append(collectives.between_workers())

    local = {"algorithm": "local_sgd", "period": 100}
    with mock.patch("decentral.wrapper.trainers.training.warn") as warn:
        fitted(trainer(local, Counting(), max_epochs=4))
        assert counts[1] == counts[BATCHES - 1]
        assert not warn.called
        fitted(trainer(local, max_epochs=4, max_time={"hours": 1}))  # which asks in every step
    return warn.call_count


def test_local_steps_send_nothing_or_the_user_hears_of_it():
    assert on_ranks(2, collectives_in_local_steps) == [1, 0]


def at_sites(folder):
    """Site a stops after 6 steps, and b trains the rest."""
    from lightning.pytorch import Callback

    seen, rates = [], []

    class Looking(Callback):
        def __init__(self, stops_at):
            self.stops_at = stops_at

        def on_train_batch_start(self, one, _, batch, number):
            seen.extend(batch[:, 0].tolist())
            rates.append(one.optimizers[0].param_groups[0]["lr"])
            one.should_stop |= one.global_step + 1 == self.stops_at

    def site(stops_at, *callbacks):
        over = Bucket(str(folder / "bucket"), grace_s=0, delay=0, total_steps=12)
        average = {"algorithm": "local_sgd", "period": 4, "over": over, "buffers": "local"}
        one = trainer(average, Looking(stops_at), *callbacks, max_steps=12, strategy="auto")
        model = module()
        one.fit(model, DataLoader(samples(200), 4, shuffle=True), held_out())
        return numbers(dict(model.named_parameters())), model.state_dict()

    site(6)
    end, state = site(None, every(folder, every_n_train_steps=6))
    assert len({*seen}) == len(seen) == 48
    assert rates == pytest.approx([0.05 * 0.9**step for step in range(12)])
    assert numbers(torch.load(folder / "step=6.ckpt")["state_dict"]) == numbers(state)
    assert site(None)[0] == end, "the run is over, and the bucket has its model"


def test_sites_take_data_schedule_and_end_from_the_run(tmp_path):
    on_ranks(1, at_sites, tmp_path)
    overview = Overview(str(tmp_path / "bucket"))
    overview.update()
    assert sum(site.steps for closed in overview.rounds[0] for site in closed.counted) == 12


def refusals():
    from lightning.pytorch import callbacks, strategies

    def beside_lightning(self, batch, _):
        self.manual_backward(loss_of(self.model, batch))
        self.optimizers(use_pl_optimizer=False).step()

    def wrapping(self):
        return decentral.wrap(self, optimizers_of(self)[0], **DILOCO)

    tracking = {"algorithm": "gradient_tracking", "topology": "ring"}
    static = strategies.DDPStrategy(static_graph=True)
    cases = [
        ("has one device", trainer(DILOCO, strategy="auto", num_nodes=1), module()),
        ("its own clock", trainer(DILOCO, val_check_interval={"minutes": 1}), module()),
        ("WeightAveraging", trainer(DILOCO, callbacks.StochasticWeightAveraging(0.1)), module()),
        ("remove static_graph", trainer(DILOCO, strategy=static), module(1)),
        ("needs their gradients", trainer(tracking), module(2)),
        ("must go through Lightning", trainer(DILOCO), module(1, training_step=beside_lightning)),
        ("remove wrap", trainer(DILOCO), module(configure_optimizers=wrapping)),
    ]
    for told, one, model in cases:
        with pytest.raises(UserError, match=told):
            fitted(one, model)
    for strategy in (strategies.FSDPStrategy(), strategies.ModelParallelStrategy()):
        with pytest.raises(UserError, match=f"the Trainer has {type(strategy).__name__}"):
            trainer(DILOCO).callbacks[0].setup(mock.Mock(strategy=strategy), None, "fit")


def test_what_would_train_wrongly_is_refused():
    on_ranks(2, refusals)
