"""What a CPU does not show of a run on a GPU, which is pretended: see pretended_gpu.py."""

from functools import partial
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

import decentral
from decentral.core.averaging.checksums import checksum
from decentral.core.measurements import sketch, squared_distance
from decentral.engines.simulator.stacked_pass import StackedPass
from decentral.tasks.batches.nests import moved, pinned
from decentral.training.model.flat_model import copy_tensors
from decentral.utils.counter_random import hash64
from tests.helpers.pretended_gpu import needs_compiler, run_on_gpu
from tests.helpers.runs import Diary

pytestmark = [pytest.mark.system, needs_compiler, pytest.mark.usefixtures("gpu_process")]

CPU = {"device": "cpu"}
GPU = {"device": "cuda", "cuda_graph": False}


def run(task, sim=GPU, **keys):
    config = {
        "workers": 8,
        "steps": 6,
        "dtype": "float64",
        "task": {"batch_size": 4},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": {"name": "local_sgd", "period": 4},
        "network": {"compute_ms": 1},
        "sim": sim,
    }
    return decentral.run(config, task=task, **keys)


def weights(result):
    return nn.utils.parameters_to_vector(result.model.parameters()).detach().cpu()


def classifier(loss=F.cross_entropy, **keys):
    torch.manual_seed(0)
    model, data = nn.Linear(4, 2), (torch.randn(64, 4), torch.arange(64) % 2)
    return decentral.Task(model, loss, data, data, **keys)


class Weighted:
    def __init__(self, weight):
        self.criterion = nn.CrossEntropyLoss(weight)

    def loss(self, output, target):
        return self.criterion(output, target)


def with_class_weights(form):
    """The weights after a run on each device, and the device of the user's tensor after both."""
    results = []
    for sim in GPU, CPU:
        weight = torch.tensor([1.0, 5.0], dtype=torch.float64)
        own = Weighted(weight)
        forms = {
            "module": own.criterion,
            "method": own.loss,
            "partial": partial(F.cross_entropy, weight=weight),
        }
        result = run(classifier(forms[form], metrics={"again": forms[form]}), sim)
        assert own.criterion.weight.is_cpu
        assert forms["partial"].keywords["weight"].is_cpu
        results += [(weights(result), result.summary["final"]["eval_again"])]
    return results


@pytest.mark.parametrize("form", ["module", "method", "partial"])
def test_class_weights_follow_the_model_and_the_users_own_stay(form):
    torch.testing.assert_close(*run_on_gpu(with_class_weights, form))


def with_changed_class_weights(folder):
    """As `with_class_weights`, with a callback that changes them, and a resume on each device."""
    results = []
    for name, sim in {"gpu": GPU, "cpu": CPU}.items():
        loss = nn.CrossEntropyLoss(torch.tensor([1.0, 5.0], dtype=torch.float64))

        def change(model, now, loss=loss):
            loss.weight[0] = 1 + now.step

        task = partial(classifier, loss, before_step=change)
        keys = {"out": folder / name, "record": {"every": 2}, "checkpoint": {"every": 6}}
        results += [weights(run(task(), sim, **keys))]
        for steps, device in (12, sim), (18, CPU):
            results += [weights(run(task(), device, steps=steps, auto_resume=True, **keys))]
    return results[:3], results[3:]


def test_a_hook_and_a_resume_reach_class_weights_on_the_gpu(tmp_path):
    torch.testing.assert_close(*run_on_gpu(with_changed_class_weights, tmp_path))


class OnCpu(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("counts", torch.tensor([1.0, 5.0], dtype=torch.float64))

    def forward(self, output, target):
        return F.cross_entropy(output, target, output.new_tensor(self.counts.numpy()))


def with_loss_on_cpu(sim):
    return weights(run(classifier(OnCpu()), sim))


def test_a_loss_that_works_as_it_is_keeps_its_tensors_on_the_cpu():
    torch.testing.assert_close(run_on_gpu(with_loss_on_cpu, GPU), with_loss_on_cpu(CPU))


def with_numpy_metric(sim):
    def error(output, target):
        output += torch.tensor([0.0, 0.1], device=output.device)  # a second call would show
        return (output.argmax(-1).numpy() != target.numpy()).mean()

    return run(classifier(metrics={"error": error}), sim).summary["final"]["eval_error"]


def test_a_metric_that_needs_the_cpu_works_in_the_simulator():
    assert run_on_gpu(with_numpy_metric, GPU) == with_numpy_metric(CPU) > 0


class Attention(nn.Linear):
    """Notes whether a fused kernel may compute its passes for several workers."""

    fused = set()  # noqa: RUF012

    def forward(self, x):
        if "BatchedTensor" in repr(x):
            Attention.fused.add(torch.backends.cuda.mem_efficient_sdp_enabled())
        x = x.view(-1, 1, 2, 2)
        return super().forward(F.scaled_dot_product_attention(x, x, x).flatten(1))


def stacked_kernels():
    task = classifier()
    task.model = Attention(4, 2)
    run(task)
    return Attention.fused


def _copies_and_pins():
    tensor = torch.ones(2, device="cuda")
    with mock.patch.object(torch.Tensor, "to") as copy:
        moved(tensor, "cpu", torch.float32)
    return copy.call_args.kwargs["non_blocking"], pinned(torch.arange(2).expand(2, 2)).tolist()


def test_a_batch_from_the_gpu_is_awaited_and_an_expanded_one_can_be_pinned():
    assert run_on_gpu(_copies_and_pins) == (False, [[0, 1], [0, 1]])


def test_stacked_attention_uses_the_math_kernel():
    assert run_on_gpu(stacked_kernels) == {False}


def test_copies_have_one_dtype_in_each_call():
    into = [torch.zeros(2, dtype=each) for each in (torch.float32, torch.bfloat16, torch.float32)]
    with mock.patch("torch._foreach_copy_", wraps=torch._foreach_copy_) as copy:
        copy_tensors([torch.full((2,), value) for value in (1.0, 2.0, 3.0)], into)
    assert [each.tolist() for each in into] == [[1, 1], [2, 2], [3, 3]]
    assert [len({each.dtype for each in call.args[0]}) for call in copy.call_args_list] == [1, 1]


def with_little_memory(free, fitting):
    """The weights, the workers of the last pass and the messages, if `fitting` workers fit."""
    sizes, vmapped = [], StackedPass.vmapped

    def limited(self, model, *arguments):
        sizes.append(len(arguments[-1][0]))
        if sizes[-1] > fitting:
            raise torch.cuda.OutOfMemoryError("CUDA out of memory")
        return vmapped(self, model, *arguments)

    diary = Diary()
    with (
        mock.patch.object(StackedPass, "vmapped", limited),
        mock.patch("torch.cuda.mem_get_info", return_value=(free, 2**34)),
        mock.patch("torch.cuda.memory_reserved", torch.cuda.memory_allocated),  # an empty cache
    ):
        return weights(run(classifier(), watcher=diary)), sizes[-1], diary.said


def test_passes_fit_the_free_memory_and_are_halved_after_an_error():
    expected, size, _ = run_on_gpu(with_little_memory, 2**34, 8)
    assert size == 8
    found, size, said = run_on_gpu(with_little_memory, 2**34, 3)
    assert size == 2
    assert any("passes now have 2 workers" in line for line in said)
    torch.testing.assert_close(found, expected)
    found, size, _ = run_on_gpu(with_little_memory, 2**12, 8)
    assert size < 8
    torch.testing.assert_close(found, expected)


class Operations(TorchDispatchMode):
    count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.count += not (function.is_view or "empty" in str(function))
        return function(*args, **(kwargs or {}))


def measured(x):
    key = hash64(torch.tensor(3, device=x.device), 5)
    return sketch(x, key), checksum(x), squared_distance(x, x.flip(-1))


def measured_on_gpu(x):
    return [each.cpu() for each in measured(x.cuda())]


@pytest.mark.parametrize("shape", [(5,), (3, 1000), (2, 2**21 + 77), (2**23 + 2**16,)])
def test_a_gpu_records_what_a_cpu_records(shape):
    x = torch.randn(shape, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    torch.testing.assert_close(run_on_gpu(measured_on_gpu, x), [*measured(x)], rtol=1e-9, atol=1e-9)


def test_the_records_of_a_large_model_take_few_operations():
    x = torch.empty(124_000_000, device="meta")  # takes the path of a GPU, without its memory
    with mock.patch.dict("decentral.core.comm.BLOCK_BYTES", meta=2**28), Operations() as counted:
        measured(x)
    assert counted.count < 500
