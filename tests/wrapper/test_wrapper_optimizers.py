"""`wrap` around optimizers of other libraries."""

from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

import decentral
from decentral import topology as topologies
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow


def model_and_batches():
    torch.manual_seed(0)
    model = nn.Linear(6, 3)
    return model, torch.randn(12, 8, 6)


def local_sgd(model, optimizer):
    return decentral.wrap(model, optimizer, "local_sgd", period=2)


def accelerate_loop(wrap):
    """12 batches, of which 3 make a step, in a loop of Accelerate."""
    accelerator = pytest.importorskip("accelerate").Accelerator(
        cpu=True, gradient_accumulation_steps=3
    )
    model, batches = model_and_batches()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)
    model, optimizer, scheduler = accelerator.prepare(model, optimizer, scheduler)
    optimizer = wrap(model, optimizer)
    for number, batch in enumerate(batches):
        if number == 6:
            optimizer.load_state_dict(optimizer.state_dict())
        with accelerator.accumulate(model):
            accelerator.backward(model(batch).square().mean())
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    accelerator.free_memory()
    return optimizer, [*model.parameters()]


def fabric_loop(wrap):
    """The same in a loop of Lightning Fabric."""
    fabric = pytest.importorskip("lightning.fabric").Fabric(accelerator="cpu", devices=1)
    model, batches = model_and_batches()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)
    model, optimizer = fabric.setup(model, optimizer)
    optimizer = wrap(model, optimizer)
    for number, batch in enumerate(batches):
        if number == 6:
            optimizer.load_state_dict(optimizer.state_dict())
        with fabric.no_backward_sync(model, enabled=number % 3 < 2):
            fabric.backward(model(batch).square().mean() / 3)
        if number % 3 == 2:
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    return optimizer, [*model.parameters()]


@pytest.mark.filterwarnings("ignore")  # theirs
@pytest.mark.parametrize("loop", [accelerate_loop, fabric_loop])
def test_an_optimizer_that_a_library_has_prepared_trains_as_without_wrap(group_of_one, loop):
    _, expected = loop(lambda model, optimizer: optimizer)
    optimizer, trained = loop(local_sgd)
    assert optimizer.steps == 4
    torch.testing.assert_close(trained, expected)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("library", ["accelerate", "fabric"])
def test_save_and_load_take_the_optimizer_of_a_library(group_of_one, tmp_path, library):
    model, batches = model_and_batches()
    optimizer = local_sgd(model, torch.optim.SGD(model.parameters(), lr=0.1))
    if library == "accelerate":
        prepared = pytest.importorskip("accelerate").Accelerator(cpu=True).prepare(optimizer)
    else:
        fabric = pytest.importorskip("lightning.fabric").Fabric(accelerator="cpu", devices=1)
        prepared = fabric.setup_optimizers(optimizer)
    for _ in range(2):
        model(batches[0]).sum().backward()
        prepared.step()
        decentral.save(tmp_path / "last", model, prepared).result()
    prepared.step()
    decentral.load(tmp_path / "last", model, prepared)
    assert optimizer.steps == 2


def scaled_by_accelerate(model):
    accelerator = pytest.importorskip("accelerate").Accelerator(cpu=True)
    optimizer = accelerator.prepare(torch.optim.SGD(model.parameters(), lr=0.1))
    optimizer.scaler = torch.amp.GradScaler("cpu")  # as with fp16 on a GPU
    return optimizer


def scaled_fabric():
    plugins = pytest.importorskip("lightning.fabric.plugins")
    scaler = torch.amp.GradScaler("cpu", init_scale=64.0)
    precision = plugins.MixedPrecision("16-mixed", "cpu", scaler)
    fabric = pytest.importorskip("lightning.fabric").Fabric
    return fabric(accelerator="cpu", devices=1, plugins=precision)


class Averages(torch.optim.SGD):
    """An optimizer with a second model, in a way that only its author knows."""

    def train(self):
        """The model to train."""


def schedule_free(parameters, **options) -> Any:
    return pytest.importorskip("schedulefree").SGDScheduleFree(parameters, **options)


REFUSED = {
    "Accelerate scales": (scaled_by_accelerate, "local_sgd", "what wrap returns to accelerator"),
    "Fabric scales": (
        lambda model: scaled_fabric().setup(model, torch.optim.SGD(model.parameters(), 0.1))[1],
        "local_sgd",
        "fabric.setup_optimizers",
    ),
    "an outer step": (
        lambda model: schedule_free(model.parameters()),
        "diloco",
        "diloco does more than average models",
    ),
    "a second model": (
        lambda model: Averages(model.parameters(), lr=0.1),
        "local_sgd",
        "Averages evaluates other parameters than it trains",
    ),
}


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("make", "method", "told"), REFUSED.values(), ids=REFUSED)
def test_what_wrap_cannot_train_with_is_refused(group_of_one, make, method, told):
    model = nn.Linear(2, 1)
    with pytest.raises(decentral.UserError, match=told):
        decentral.wrap(model, make(model), method, period=2)


@pytest.mark.filterwarnings("ignore")
def test_fabric_unscales_gradients_if_it_has_the_optimizer(group_of_one):
    fabric, expected = scaled_fabric(), nn.Linear(2, 1)
    module = nn.Linear(2, 1)
    module.load_state_dict(expected.state_dict())
    model = fabric.setup_module(module)
    wrapped = local_sgd(model, torch.optim.SGD(model.parameters(), lr=0.1))
    fabric.backward(model.weight.sum() * 1.0)
    with pytest.raises(decentral.UserError, match="pass the result of wrap to fabric"):
        wrapped.step()
    fabric.setup_optimizers(wrapped).step()
    torch.testing.assert_close(module.weight, expected.weight - 0.1)


def clipped_by(library, wrap):
    """The weights after steps in mixed precision, with clipping. One step has an infinity."""
    model, batches = model_and_batches()
    batches[1, 0, 0] = torch.inf
    if library == "fabric":
        fabric = scaled_fabric()
        model = fabric.setup_module(model)
        optimizer = fabric.setup_optimizers(wrap(model, torch.optim.SGD(model.parameters(), 0.1)))
        for batch in batches[:4]:
            optimizer.zero_grad()
            fabric.backward(model(batch).square().mean())
            fabric.clip_gradients(model, optimizer, max_norm=0.1, error_if_nonfinite=False)
            optimizer.step()
        return [*model.parameters()]
    lightning = pytest.importorskip("lightning.pytorch")

    class Module(lightning.LightningModule):
        def configure_optimizers(self):
            return wrap(self, torch.optim.SGD(self.parameters(), 0.1))

        def training_step(self, batch, _):
            return self.model(batch).float().square().mean()

    module, scaler = Module(), torch.amp.GradScaler("cpu", init_scale=64.0)
    module.model = model
    precision = lightning.plugins.MixedPrecision("16-mixed", "cpu", scaler)
    options = {"accelerator": "cpu", "max_epochs": 1, "gradient_clip_val": 0.1, "barebones": True}
    lightning.Trainer(plugins=precision, **options).fit(module, iter(batches[:4]))
    return [*model.parameters()]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("library", ["fabric", "trainer"])
def test_lightning_clips_in_mixed_precision_as_without_wrap(group_of_one, library):
    expected = clipped_by(library, lambda model, optimizer: optimizer)
    assert not torch.equal(expected[0], model_and_batches()[0].weight)
    torch.testing.assert_close(clipped_by(library, local_sgd), expected)


# Optimizers that communicate by themselves.


def zero(parameters, group=None):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    return ZeroRedundancyOptimizer(parameters, torch.optim.AdamW, group, lr=0.1)


def post_local(parameters):
    from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
    from torch.distributed.optim import PostLocalSGDOptimizer

    averager = PeriodicModelAverager(4, warmup_steps=1000)
    return PostLocalSGDOptimizer(torch.optim.AdamW(parameters, lr=0.1), averager)


class Reducing(torch.optim.SGD):
    """Averages gradients in its step, as the optimizers of nanochat do, and holds no group."""

    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            dist.all_reduce(parameter.grad)
        super().step()


def take_steps(model, optimizer, batches):
    for batch in batches:
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
    return [parameter.detach().clone() for parameter in model.parameters()]


def between_workers(rank, make):
    model, batches = model_and_batches()
    with pytest.raises(decentral.UserError) as error:
        take_steps(model, local_sgd(model, make(model.parameters())), batches[rank : rank + 1])
    return str(error.value)


@pytest.mark.parametrize("make", [zero, post_local, Reducing])
def test_an_optimizer_that_communicates_between_workers_is_refused(make):
    for told in run_on_ranks(2, between_workers, make):
        assert "communicates with the ranks [0, 1]; use a plain optimizer" in told


def with_one_model(rank, inside, folder):
    """The weights with AdamW, and with ZeRO that is saved and loaded on the way.

    inside: whether ZeRO is inside each of two workers, or over four that average gradients.
    """
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("worker", "inside"))
    group = mesh.get_group("inside") if inside else None
    options = {"name": "diloco", "period": 2} if inside else "parallel_sgd"

    def begin(make):
        model = nn.parallel.DistributedDataParallel(model_and_batches()[0], process_group=group)
        between = mesh["worker"] if inside else None
        return model, decentral.wrap(model, make(model.parameters()), options, mesh=between)

    batches = model_and_batches()[1] + rank
    expected = take_steps(*begin(lambda p: torch.optim.AdamW(p, lr=0.1)), batches[:6])
    first, second, third = (begin(lambda p: zero(p, group)) for _ in range(3))
    take_steps(*first, batches[:3])
    decentral.save(folder, *first).result()
    decentral.load(folder, *second)
    states = [first[1].state_dict() if rank == 0 else None]
    dist.broadcast_object_list(states)
    if rank == 1:
        with pytest.raises(decentral.UserError, match="needs the state of the same process"):
            third[1].load_state_dict(states[0])
    return expected, take_steps(*second, batches[3:6])


@pytest.mark.parametrize("inside", [True, False], ids=["inside a worker", "parallel_sgd"])
def test_zero_trains_and_resumes_where_its_processes_have_one_model(tmp_path, inside):
    for expected, resumed in run_on_ranks(4, with_one_model, inside, tmp_path / "last"):
        torch.testing.assert_close(resumed, expected)


# Schedule-free optimizers: see UserOptimizers.

STEPS, SAVED, LR, BETA = 12, 6, 0.1, 0.9
METHODS = {
    "local_sgd": {"period": 5},
    "gossip_pga": {"period": 5, "topology": "ring"},
    "parallel_sgd": {},
}


def train_schedule_free(rank, method, folder):
    """What the model is in each step to train with, to evaluate, and in `averaged`."""

    def start():
        model: Any = nn.Linear(3, 1, bias=False, dtype=torch.float64)
        nn.init.zeros_(model.weight)
        bare = schedule_free(model.parameters(), lr=LR, momentum=BETA)
        return model, decentral.wrap(model, bare, method, **METHODS[method])

    model, optimizer = start()
    seen = []
    for step in range(STEPS):
        if step == SAVED:
            decentral.save(folder, model, optimizer).result()
            model, optimizer = start()
            decentral.load(folder, model, optimizer)
        optimizer.train()
        optimizer.zero_grad()
        (model.weight - target(rank, step)).square().sum().backward()
        optimizer.step()
        models = [model.weight.tolist()[0]]
        with optimizer.averaged():
            optimizer.eval()  # as those do who evaluate without `wrap`
            optimizer.train()
            mean = model.weight.tolist()[0]
        optimizer.eval()
        seen.append([*models, model.weight.tolist()[0], mean])
    optimizer.average()
    return seen, model.weight.tolist()[0]


def target(rank, step):
    return torch.tensor([rank, step, 1.0], dtype=torch.float64)


@pytest.mark.parametrize("method", METHODS)
def test_both_models_of_a_schedule_free_optimizer_are_averaged(tmp_path, method):
    """z <- W (z - lr g(y)), x <- W ((1 - 1/k) x + z/k), y = b x + (1 - b) z, by hand."""
    pytest.importorskip("schedulefree")
    n = 4
    runs = run_on_ranks(n, train_schedule_free, method, str(tmp_path / "saved"))
    ring = topologies.build(n, "ring").matrices[0].toarray()
    x = y = z = np.zeros((n, 3))
    for step in range(STEPS):
        g = 2 * (y - np.stack([target(rank, step).numpy() for rank in range(n)]))
        if method == "parallel_sgd":
            g = np.tile(g.mean(0), (n, 1))
        z = z - LR * g
        x = x + (z - x) / (step + 1)
        everyone = method != "parallel_sgd" and (step + 1) % 5 == 0
        W = np.full((n, n), 1 / n) if everyone else ring if method == "gossip_pga" else np.eye(n)
        x, z = W @ x, W @ z
        y = BETA * x + (1 - BETA) * z
        for rank, (seen, _) in enumerate(runs):
            np.testing.assert_allclose(seen[step], [y[rank], x[rank], x.mean(0)], atol=1e-13)
    for _, end in runs:
        np.testing.assert_allclose(end, x.mean(0), atol=1e-13)


class MasterWeights(torch.optim.SGD):
    """Steps on a copy in float32, as optimizers for bfloat16 do."""

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            master = self.state[parameter].setdefault("master", parameter.float())
            parameter.copy_(master.sub_(parameter.grad, alpha=0.1))


def step_with_master_weights(rank, method):
    model = nn.Linear(3, 2, dtype=torch.bfloat16)
    optimizer = decentral.wrap(model, MasterWeights(model.parameters()), method)
    model(torch.full((1, 3), 1.0 + rank, dtype=torch.bfloat16)).sum().backward()
    try:
        optimizer.step()
    except decentral.UserError as error:
        return str(error)
    return None


def test_master_weights_are_refused_unless_gradients_are_averaged():
    for told in run_on_ranks(2, step_with_master_weights, {"name": "local_sgd", "period": 1}):
        assert "keeps master weights, as master" in told
    assert run_on_ranks(2, step_with_master_weights, "parallel_sgd") == [None, None]
