"""`compress_gradients` on real processes, beside the simulator's mean of the same gradients."""

import copy
import io
import math
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import decentral
from decentral import UserError
from decentral.config.reading import load
from decentral.core.averaging.codec_state import CodecState
from decentral.core.stacked import StackedComm
from decentral.engines.experiment import build
from decentral.network.averaging.encoded import average_in_stages
from decentral.network.averaging.error_feedback import check_gradient
from decentral.network.codecs.chunks import split_into_chunks
from decentral.tasks.data import fetch
from decentral.utils.messages import sent_to
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow

SMALL_BUCKETS = {"bucket_cap_mb": 0.002}


class Net(nn.Module):
    """Tensors of irregular sizes, which are defined in another order than they are used."""

    def __init__(self, sparse=False):
        super().__init__()
        self.last = nn.Linear(45, 3)
        self.side = nn.Linear(45, 45)
        self.embed = nn.Embedding(50, 24, sparse=sparse)
        self.first = nn.Linear(24, 45)
        self.gain = nn.Parameter(torch.tensor(1.5))

    def forward(self, tokens, uses_side=True):
        x = self.first(self.embed(tokens)).tanh()
        return (self.last(self.side(x) if uses_side else x) * self.gain).square().mean()


def net(dtype=torch.float32, **options):
    torch.manual_seed(0)
    return Net(**options).to(dtype)


def batch(step, rank):
    return torch.randint(20, (6,), generator=torch.Generator().manual_seed(100 * step + rank))


def hooked(model, bits=2, machine=None, **options):
    ddp = DistributedDataParallel(model, **(SMALL_BUCKETS | options))
    decentral.compress_gradients(ddp, bits, machine=dist.get_rank() if machine is None else machine)
    return ddp


def flat_gradient(model):
    own = [torch.zeros_like(p) if p.grad is None else p.grad for p in model.parameters()]
    return torch.cat([gradient.to_dense().flatten() for gradient in own])


def flat_weights(model):
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


def local_gradient(model, *batches, scale=1.0, **options):
    """Return the gradient that one process has before any average."""
    alone = copy.deepcopy(model)
    alone.zero_grad()
    for tokens in batches:
        (alone(tokens, **options) * scale).backward()
    return flat_gradient(alone)


def simulated_mean(model, gradients, bits=2, errors=None):
    """Return the mean, with the `errors` of the earlier ones."""
    flat, shapes = torch.stack(gradients), tuple(p.shape for p in model.parameters())
    comm = StackedComm(len(flat), None, flat.dtype)
    errors = (errors or CodecState()) if bits == 2 else None
    for _ in average_in_stages(flat, split_into_chunks(shapes, bits), comm, errors):
        pass
    if errors is not None:
        check_gradient(errors, flat)
    return flat[0]


def check_steps(rank, dtype=torch.float32, bits=2, wrap=lambda ddp: ddp, **options):
    """Train, and compare each step's gradient with the simulator's, bit for bit."""
    model, ranks = net(dtype), range(dist.get_world_size())
    forward = wrap(DistributedDataParallel(model, **(SMALL_BUCKETS | options)))
    decentral.compress_gradients(forward, bits, machine=rank)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    errors = CodecState()
    for step in range(4):
        if step == (2 if options.get("static_graph") else 1):  # DDP has rebuilt its buckets
            errors = CodecState()
        gradients = [local_gradient(model, batch(step, other)) for other in ranks]
        optimizer.zero_grad()
        forward(batch(step, rank)).backward()
        expected = simulated_mean(model, gradients, bits, errors)
        assert torch.equal(flat_gradient(model), expected), (options, step)
        assert not torch.equal(flat_gradient(model), torch.stack(gradients).mean(dim=0))
        assert not model.embed.weight.grad[20:].any(), "these rows have no gradient"
        optimizer.step()


def with_options(rank):
    for bits in (1, 2, 4, 8):
        check_steps(rank, bits=bits)
    for dtype in (torch.bfloat16, torch.float64):
        check_steps(rank, dtype)
    check_steps(rank, bucket_cap_mb=25)
    check_steps(rank, gradient_as_bucket_view=True)
    check_steps(rank, static_graph=True)
    check_steps(rank, static_graph=True, gradient_as_bucket_view=True)


@pytest.mark.parametrize("processes", [2, 3])
@pytest.mark.nightly_except("2")
def test_all_processes_get_the_simulators_mean_with_each_option_of_ddp(processes):
    run_on_ranks(processes, with_options)


def compiled(rank):
    check_steps(rank, wrap=lambda ddp: torch.compile(ddp, backend="eager"), bucket_cap_mb=None)
    torch.compiler.reset()


def test_a_compiled_model_gets_the_same_mean():
    run_on_ranks(2, compiled)


def order_of_messages(rank):
    """Return, for each step, the messages and the ends of layers' backward passes, in order."""
    model, steps, start = net(), [], dist.batch_isend_irecv
    ddp = hooked(model)
    model.embed.weight.register_hook(lambda _: steps[-1].append("last gradient"))

    def noted(operations):
        steps[-1].append(operations[0].tensor.numel())
        return start(operations)

    with mock.patch.object(dist, "batch_isend_irecv", noted):
        for step in range(3):
            steps.append([])
            loss = ddp(batch(step, rank))
            torch.ones(rank * 10**6).cumsum(0)  # processes arrive at different times
            loss.backward()
    return steps


def test_messages_start_during_the_backward_pass_and_in_the_same_order_everywhere():
    first, *others = run_on_ranks(3, order_of_messages)
    assert others == [first, first]
    assert first[0] != first[1], "DDP has rebuilt its buckets"
    assert first[2].index("last gradient") >= 3, "both stages of the first bucket come before it"


def accumulating(rank):
    model = net()
    ddp = DistributedDataParallel(model, **SMALL_BUCKETS)
    compression = decentral.compress_gradients(ddp, machine=rank)
    gradients = [local_gradient(model, batch(0, other), batch(1, other)) for other in range(2)]
    with ddp.no_sync():
        ddp(batch(0, rank)).backward()
    assert compression.bytes_sent == 0
    ddp(batch(1, rank)).backward()
    assert torch.equal(flat_gradient(model), simulated_mean(model, gradients))
    assert 0 < compression.bytes_sent < flat_weights(model).nbytes / 8


def test_no_sync_sends_nothing_and_the_sum_is_quantized_once():
    run_on_ranks(2, accumulating)


def with_unused(rank):
    model = net()
    ddp = hooked(model, find_unused_parameters=True)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    errors = CodecState()
    for step, users in enumerate([{0}, set(), {1, 2}]):
        gradients = [local_gradient(model, batch(step, r), uses_side=r in users) for r in range(3)]
        model.zero_grad()
        ddp(batch(step, rank), uses_side=rank in users).backward()
        assert torch.equal(flat_gradient(model), simulated_mean(model, gradients, 2, errors))
        assert (model.side.weight.grad is None) == (not users)
        optimizer.step()


def test_parameters_may_be_unused_on_some_or_all_processes():
    run_on_ranks(3, with_unused)


def overflowing(rank, name):
    model = net()
    ddp, optimizer = hooked(model), torch.optim.SGD(model.parameters(), 0.1)
    scaler, has_moved, scales = torch.amp.GradScaler("cpu", 1024.0), [], []

    def overflow(gradient):
        if (rank, len(scales)) == (1, 1):
            return gradient.flatten().index_fill(0, torch.tensor(0), math.inf).view_as(gradient)
        return gradient

    model.get_parameter(name).register_hook(overflow)
    for step in range(4):
        before = flat_weights(model)
        optimizer.zero_grad()
        scaler.scale(ddp(batch(step, rank))).backward()
        scaler.step(optimizer)
        scaler.update()
        has_moved.append(not torch.equal(before, flat_weights(model)))
        scales.append(scaler.get_scale())
    return has_moved, scales, flat_weights(model).tolist()


@pytest.mark.parametrize(
    ("processes", "name"), [(2, "side.weight"), (3, "side.weight"), (3, "gain")]
)
def test_an_overflow_on_one_process_makes_all_skip_that_step_only(processes, name):
    first, *others = run_on_ranks(processes, overflowing, name)
    assert first[:2] == ([True, False, True, True], [1024, 512, 512, 512])
    assert all(other == first for other in others)


def joining(rank, machines):
    model, steps = net(), [2, 4, 3]
    ddp, optimizer = hooked(model, machine=machines[rank]), torch.optim.SGD(model.parameters(), 0.1)
    with ddp.join():
        for step in range(steps[rank]):
            if step < 2:  # DDP rebuilds its buckets once
                errors = CodecState()
            gradients = [
                local_gradient(model, batch(step, r)) * (step < steps[r]) for r in range(3)
            ]
            optimizer.zero_grad()
            ddp(batch(step, rank)).backward()
            if len({*machines}) == 3:
                expected = simulated_mean(model, gradients, 2, errors)
                assert torch.equal(flat_gradient(model), expected)
            optimizer.step()
    return flat_weights(model).tolist()


@pytest.mark.parametrize("machines", ["abc", "aab"])
def test_a_process_that_has_joined_sends_zeros(machines):
    first, *others = run_on_ranks(3, joining, machines)
    assert others == [first, first]


def on_machines(rank, machines):
    model = net(torch.float64)
    ddp = DistributedDataParallel(model, **SMALL_BUCKETS)
    compression = decentral.compress_gradients(ddp, machine=machines[rank])
    for step in range(3):
        if step < 2:  # DDP rebuilds its buckets once
            errors = CodecState()
        sums = dict.fromkeys(machines, 0)
        for other, name in enumerate(machines):
            sums[name] += local_gradient(model, batch(step, other)) * (len(sums) / len(machines))
        model.zero_grad()
        ddp(batch(step, rank)).backward()
        expected = (
            simulated_mean(model, [*sums.values()], 2, errors) if len(sums) > 1 else sums["a"]
        )
        torch.testing.assert_close(flat_gradient(model), expected, rtol=0, atol=1e-15)
        torch.optim.SGD(model.parameters(), 0.1).step()
    return compression.bytes_sent


def test_each_machine_averages_exactly_and_sends_one_copy():
    one_each = run_on_ranks(2, on_machines, "ab")[0]
    assert run_on_ranks(4, on_machines, "aabb") == [one_each, 0, one_each, 0]
    assert run_on_ranks(3, on_machines, "aba") == [one_each, one_each, 0]
    assert run_on_ranks(4, on_machines, "abbc")[2] == 0
    assert run_on_ranks(2, on_machines, "aa") == [0, 0]


def with_launcher(rank, node_ranks):
    ddp, said = DistributedDataParallel(net()), []
    with (
        mock.patch.dict("os.environ", GROUP_RANK=node_ranks[rank]),
        sent_to(said.append),
    ):
        compression = decentral.compress_gradients(ddp)
    ddp(batch(0, rank)).backward()
    return compression.bytes_sent > 0, said


def test_machines_are_those_of_the_launcher_and_a_single_one_is_reported():
    found = "Sending 2-bit gradients between 2 machines, with ranks [0, 1], [2]."
    assert run_on_ranks(3, with_launcher, "001") == [(True, [found]), (False, []), (True, [])]
    assert "containers on one host" in run_on_ranks(2, with_launcher, "01")[0][1][0]
    (sends, [message]), second = run_on_ranks(2, with_launcher, "00")
    assert (sends, second) == (False, (False, []))
    assert message.startswith("All processes run on one machine")


def with_sparse_and_complex(rank):
    model = net(sparse=True)
    gradients = [local_gradient(net(), batch(0, other)) for other in range(2)]
    ddp = hooked(model, bits=8)
    ddp(batch(0, rank)).backward()
    assert model.embed.weight.grad.is_sparse
    torch.testing.assert_close(flat_gradient(model), sum(gradients) / 2, rtol=0.01, atol=0.003)
    layer, x = nn.Linear(40, 7, dtype=torch.complex64), torch.full((1, 40), 1 + 2j)
    ddp = hooked(layer, bits=8)
    ddp(x * (1 + 2 * rank)).real.sum().backward()
    torch.testing.assert_close(layer.weight.grad, 2 * x.conj().expand(7, 40), rtol=0.05, atol=0)


def test_sparse_and_complex_gradients_get_their_mean():
    run_on_ranks(2, with_sparse_and_complex)


def trained(rank, stop_after=None, zero=False):
    """Train for six steps. After `stop_after`, continue from a checkpoint in new objects."""

    def start():
        model, adam = net(), {"lr": 0.01}
        if zero:
            from torch.distributed.optim import ZeroRedundancyOptimizer  # warns when imported

            optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, **adam)
            return model, hooked(model, bits=4), optimizer
        return model, hooked(model, bits=4), torch.optim.Adam(model.parameters(), **adam)

    model, ddp, optimizer = start()
    for step in range(6):
        if step == stop_after:
            torch.save([model.state_dict(), optimizer.state_dict()], file := io.BytesIO())
            model, ddp, optimizer = start()
            weights, state = torch.load(io.BytesIO(file.getvalue()))
            model.load_state_dict(weights)
            optimizer.load_state_dict(state)
        optimizer.zero_grad()
        ddp(batch(step, rank)).backward()
        optimizer.step()
    return flat_weights(model).tolist()


def test_a_resumed_training_and_one_with_zero_continue_exactly():
    unbroken = run_on_ranks(3, trained)
    assert run_on_ranks(3, trained, 3) == run_on_ranks(3, trained, None, True) == unbroken


def like_a_run(rank, config, uses_hook):
    experiment = build(load(config))
    task, sampler = experiment.task, experiment.data.sampler([rank])
    model = forward = task.model.double()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    if uses_hook:
        forward = hooked(model, find_unused_parameters=True)  # DDP then keeps its buckets
    else:
        optimizer = decentral.wrap(model, optimizer, "parallel_sgd", bits=2)
    for step in range(config["steps"]):
        x, y = fetch(task.train, sampler.indices(step)[0])
        optimizer.zero_grad()
        task.loss(forward(x.double()), y).backward()
        if not uses_hook and step % 2:
            optimizer.average_gradients()
        optimizer.step()
    return flat_weights(model).tolist()


@pytest.mark.parametrize("workers", [2, 3])
@pytest.mark.smoke
def test_the_hook_and_wrap_train_as_the_simulator_does(quick, workers):
    method = {"algorithm": {"name": "parallel_sgd", "bits": 2}, "topology": None}
    config = quick | method | {"workers": workers}
    expected = flat_weights(decentral.run(config).model).tolist()
    for uses_hook in (True, False):
        for weights in run_on_ranks(workers, like_a_run, config, uses_hook):
            assert weights == pytest.approx(expected, abs=1e-9, rel=0)


def errors(rank):
    def error(model, bits=2):
        with pytest.raises(UserError) as raised:
            decentral.compress_gradients(model, bits, machine=rank)
        return str(raised.value)

    with_hook = DistributedDataParallel(net())
    with_hook.register_comm_hook(None, fp16_compress_hook)
    skipping = {"find_unused_parameters": True, "skip_all_reduce_unused_params": True}
    return {
        "other bits": error(DistributedDataParallel(net()), 2 + 2 * rank),
        "3 bits on one": error(DistributedDataParallel(net()), 2 + rank),
        "other hook": error(with_hook),
        "twice": error(hooked(net())),
        "skipping": error(DistributedDataParallel(net(), **skipping)),
        "fsdp": error(fully_shard(nn.Linear(4, 4))),
        "no ddp": error(net()),
        "optimizer": error(torch.optim.SGD(net().parameters())),
    }


def test_what_cannot_work_is_refused_on_all_processes_before_the_first_step():
    first, second = run_on_ranks(2, errors)
    assert first.pop("3 bits on one") == "compress_gradients has failed on rank 1; see its error"
    assert second.pop("3 bits on one") == "bits: must be 1, 2, 4 or 8; got 3"
    assert first == second
    assert "got 2 on rank 0 and 4 on rank 1" in first["other bits"]
    assert "only one communication hook" in first["other hook"]
    assert "only one communication hook" in first["twice"]
    assert "skip_all_reduce_unused_params=True; remove" in first["skipping"]
    assert "this model uses FSDP" in first["fsdp"]
    assert "got a Net without it" in first["no ddp"]
    assert "or the Trainer of transformers or Lightning; got SGD" in first["optimizer"]


def test_a_model_without_ddp_is_accepted_only_in_a_single_process(monkeypatch, caplog):
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    assert decentral.compress_gradients(net()).bytes_sent == 0
    assert "runs as a single process" in caplog.text
    with pytest.raises(UserError, match="must be 1, 2, 4 or 8; got True"):
        decentral.compress_gradients(net(), True)
    monkeypatch.setenv("WORLD_SIZE", "2")  # as if it were a LightningModule before `fit`
    with pytest.raises(UserError, match="or a Trainer that uses DDP"):
        decentral.compress_gradients(net())
