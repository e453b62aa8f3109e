"""Small programs in the styles of well-known training scripts. Plain PyTorch trains each of them.

tests/test_programs.py requires the same of decentral. Add a program here for each new check.
"""

import argparse
import copy
import os
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from types import MethodType

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

import decentral
from decentral.training.model import gradient_buckets
from tests.helpers import as_if_large, samplers

TEXT = "workers average with their neighbours, and sometimes with everybody. " * 2


@dataclass
class Program:
    """One row of the table.

    Attributes:
        build: Returns the arguments of a Task, without the split of `data` into train and test.
        options: The options of `build`.
        is_random: Whether the loss of the test set depends on random numbers.
        tolerance: Relative; the default allows the rounding of float64.
        loss_refers_to_model: Whether the loss works only with the model that was built with it.
        state: Returns the tensors of a model and a loss that training changes but never averages.
        sampler: The name of the sampler in samplers.py with which a DataLoader reads `train`.
    """

    build: Callable
    options: dict = field(default_factory=dict)
    is_random: bool = False
    tolerance: float = 1e-9
    loss_refers_to_model: bool = False
    state: Callable | None = None
    sampler: str | None = None


PROGRAMS: dict[str, Program] = {}


def program(**about):
    def register(build):
        PROGRAMS[build.__name__] = Program(build, **about)
        return build

    return register


def arguments_of(name, **options):
    """Return the arguments of the Task, with cross entropy on `points` by default."""
    arguments = {"loss": F.cross_entropy, "data": points()} | PROGRAMS[name].build(**options)
    data = arguments.pop("data")
    return arguments | {"train": data[:-8], "test": data[-8:]}


def task(
    workers, seed, program, hidden=0, weights=None, args=None, driver=None, is_large=False, nan=-1
):
    if driver not in (None, os.getpid()):  # so that workers send these small models in parts
        gradient_buckets.MIN_BUCKET_BYTES = 1
        if is_large:
            as_if_large.apply()
    given = {"hidden": hidden, "weights": weights, "args": args}
    options = {name: given[name] for name in PROGRAMS[program].options}
    arguments = arguments_of(program, **options)
    if nan >= 0:
        arguments["train"][nan][0].fill_(torch.nan)
    if (sampler := PROGRAMS[program].sampler) is not None:
        collate = arguments.pop("collate", None)
        arguments["train"] = samplers.loader_of(sampler, arguments["train"], collate_fn=collate)
    return decentral.Task(**arguments)


def points(*shape):
    x = torch.randn(44, *(shape or [4]), dtype=torch.float64)
    return [*zip(x, x.flatten(1)[:, :3].argmax(1), strict=True)]


def windows(letters=None):
    letters = letters or sorted(set(TEXT))
    ids = torch.tensor([letters.index(each) for each in TEXT])
    return [(row[:-1], row[1:]) for row in ids.unfold(0, 6, 3)]


def mlp(inputs=4, outputs=3, hidden=7):
    return nn.Sequential(nn.Linear(inputs, hidden), nn.Tanh(), nn.Linear(hidden, outputs))


def token_loss(output, target):
    return F.cross_entropy(output.flatten(0, 1), target.flatten())


# Language models.


class TinyGPT(nn.Module):
    """Tied embeddings, a causal mask, an MLP behind a lambda, and the loss in `forward`."""

    def __init__(self):
        super().__init__()
        self.tokens, self.qkv, self.head = nn.Embedding(26, 6), nn.Linear(6, 18), nn.Linear(6, 26)
        self.head.weight = self.tokens.weight
        self.register_buffer("causal", torch.ones(5, 5).tril())
        self.parts = parts = nn.ModuleDict({"up": nn.Linear(6, 9), "down": nn.Linear(9, 6)})
        self.feed_forward = lambda x: parts.down(F.gelu(parts.up(x)))

    def forward(self, ids, targets):
        x = self.tokens(ids)
        q, k, v = self.qkv(x).chunk(3, -1)
        x = x + (q @ k.mT).masked_fill(self.causal == 0, -torch.inf).softmax(-1) @ v
        logits = self.head(x + self.feed_forward(x))
        return logits, token_loss(logits, targets)


@program()
def gpt_with_lambda():
    return {"model": TinyGPT(), "loss": lambda model, batch: model(*batch)[1], "data": windows()}


class CharacterLSTM(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(26, 5), nn.Linear(6, 26)
        self.lstm = nn.LSTM(5, 6, batch_first=True)

    def forward(self, ids):
        self.lstm.flatten_parameters()
        return self.head(self.lstm(self.embedding(ids))[0])


@program()
def character_lstm():
    return {"model": CharacterLSTM(), "loss": token_loss, "data": windows()}


@program()
def vocabulary_from_set():
    """All letters start alike, so the losses do not depend on their order."""
    letters = list(set(TEXT))
    model = nn.Embedding(len(letters), len(letters))
    nn.init.zeros_(model.weight)
    return {"model": model, "loss": token_loss, "data": windows(letters)}


@program(tolerance=1e-6)  # transformers computes the loss in float32
def gpt2():
    from transformers import GPT2Config, GPT2LMHeadModel

    sizes = {"vocab_size": 26, "n_positions": 5, "n_embd": 8, "n_layer": 1, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
    rows = [
        {"input_ids": x, "attention_mask": torch.ones_like(x), "labels": x} for x, _ in windows()
    ]
    return {"model": model, "loss": None, "data": rows}


class Positions(nn.Module):
    def __init__(self):
        super().__init__()
        self.filled = 0
        self.register_buffer("table", torch.zeros(60, 1), persistent=False)

    def forward(self, x):
        length = x.shape[1]
        if length > self.filled:
            self.table[:length, 0] = torch.arange(length).cos()
            self.filled = length
        return (x * self.table[:length]).sum(1)


def padded(samples):
    inputs, targets = zip(*samples, strict=True)
    return nn.utils.rnn.pad_sequence(inputs, batch_first=True), torch.stack(targets)


@program()
def position_cache():
    data = [(x[: 1 + number], y) for number, (x, y) in enumerate(points(44, 4))]
    return {"model": nn.Sequential(Positions(), mlp()), "data": data, "collate": padded}


def f1(output, target):
    predicted = output.argmax(1)
    return 2 * (predicted * target).sum() / (predicted.sum() + target.sum()).clamp(min=1)


@program()
def text_classifier():
    data = [(1 + x[: 2 + number % 4], y[0] % 2) for number, (x, y) in enumerate(windows())]
    model = nn.Sequential(nn.EmbeddingBag(27, 5, padding_idx=0), nn.Dropout(0.2), nn.Linear(5, 2))
    return {"model": model, "data": data, "collate": padded, "metrics": {"f1": f1}}


# Generative models.


@program(is_random=True)
def vae():
    def loss(model, batch):
        mean, log_variance = model.encoder(batch).chunk(2, 1)
        code = mean + torch.randn_like(mean) * (log_variance / 2).exp()
        error = F.mse_loss(model.decoder(code), batch, reduction="sum") / len(batch)
        kl = (mean.square() + log_variance.exp() - 1 - log_variance).sum(1).mean() / 2
        return {"loss": error + kl, "kl": kl}

    model = nn.ModuleDict({"encoder": mlp(4, 4), "decoder": mlp(2, 4)})
    return {"model": model, "loss": loss, "data": [x for x, _ in points()]}


class Denoiser(nn.Module):
    def __init__(self):
        super().__init__()
        self.frequencies = nn.Parameter(torch.randn(3), requires_grad=False)
        self.register_buffer("signal", torch.linspace(0.99, 0.8, 10).cumprod(0), persistent=False)
        self.network = mlp(7, 4)

    def forward(self, x):
        time, noise = torch.randint(10, (len(x), 1), device=x.device), torch.randn_like(x)
        noisy = self.signal[time].sqrt() * x + (1 - self.signal[time]).sqrt() * noise
        inputs = torch.cat([noisy, (time * self.frequencies).sin()], 1)
        return F.mse_loss(self.network(inputs), noise)


@program(is_random=True)
def diffusion():
    data = [x for x, _ in points()]
    return {"model": Denoiser(), "loss": lambda model, batch: model(batch), "data": data}


class Quantizer(nn.Module):
    """A codebook that is a moving average, with a straight-through gradient."""

    def __init__(self):
        super().__init__()
        self.register_buffer("codes", torch.randn(5, 3))

    def forward(self, x):
        chosen = F.one_hot((x[:, None] - self.codes).square().sum(-1).argmin(1), 5).to(x)
        if self.training:
            self.codes.data.lerp_(chosen.T @ x.detach(), 0.1)
        return x + (chosen @ self.codes - x).detach()


class Nearest(torch.autograd.Function):
    """Returns None as the gradient of its codebook."""

    @staticmethod
    def forward(ctx, x, codebook):
        return codebook[torch.cdist(x, codebook).argmin(1)]

    @staticmethod
    def backward(ctx, gradient):
        return gradient, None


class Snapped(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)
        self.codebook = nn.Parameter(torch.randn(9, 3))

    def forward(self, x):
        return Nearest.apply(super().forward(x), self.codebook)


@program()
def gradient_of_none():
    return {"model": Snapped()}


@program()
def vq_vae():
    model = nn.Sequential(mlp(), Quantizer(), mlp(3, 4))
    return {"model": model, "loss": F.mse_loss, "data": [(x, x) for x, _ in points()]}


@program()
def critic_with_gradient_penalty():
    def loss(model, batch):
        x = batch[0].clone().requires_grad_()
        scores = model(x)
        (slope,) = torch.autograd.grad(scores.sum(), x, create_graph=True)
        return scores.mean() + (slope.norm(dim=1) - 1).square().mean()

    model = mlp(4, 1)
    nn.utils.spectral_norm(model[0])
    return {"model": model, "loss": loss}


class ActNorm(nn.Module):
    """Centers its first batch, as in normalizing flows."""

    def __init__(self):
        super().__init__()
        self.shift = nn.Parameter(torch.zeros(4))
        self.register_buffer("is_ready", torch.tensor(False))

    def forward(self, x):
        if not self.is_ready:
            self.shift.data.copy_(-x.mean(0))
            self.is_ready.fill_(True)
        return x + self.shift


@program()
def initialized_by_first_batch():
    return {"model": nn.Sequential(ActNorm(), mlp())}


# Vision.


class Residual(nn.Module):
    def __init__(self):
        super().__init__()
        self.extra = 1
        self.body = nn.Sequential(nn.Conv2d(2, 3, 3, 2, 1), nn.BatchNorm2d(3), nn.ReLU(True))
        self.shortcut = lambda x: F.pad(x[..., ::2, ::2], (0, 0, 0, 0, 0, self.extra))

    def forward(self, x):
        return (self.body(x) + self.shortcut(x)).mean((2, 3))


@program()
def resnet():
    return {"model": Residual(), "data": points(2, 4, 4)}


class Spectral(nn.Linear):
    """A filter with complex weights, which follow an odd number of other parameters."""

    def __init__(self):
        super().__init__(4, 3)
        self.filter = nn.Parameter(torch.randn(3, 2))

    def forward(self, x):
        spectrum = torch.fft.rfft(x) * torch.view_as_complex(self.filter)
        return super().forward(torch.fft.irfft(spectrum))


@program()
def fourier_operator():
    return {"model": Spectral()}


class Attention(nn.Linear):
    def forward(self, x):
        x = super().forward(x).view(-1, 1, 2, 2)
        return F.scaled_dot_product_attention(x, x, x, is_causal=True).flatten(1)


@program()
def fused_attention():
    return {"model": Attention(4, 4)}


class Hooked(nn.Module):
    def __init__(self):
        super().__init__()
        self.backbone, self.side, self.features = mlp(), nn.Linear(7, 3), {}
        self.backbone[1].register_forward_hook(self.saver("hidden"))

    def saver(self, name):
        def hook(layer, inputs, output):
            self.features[name] = output

        return hook

    def forward(self, x):
        return self.backbone(x) + self.side(self.features["hidden"])


@program()
def features_from_hook():
    return {"model": Hooked()}


@program(loss_refers_to_model=True)
def loss_reads_a_hook():
    model = mlp()
    model.features = {}
    model[1].register_forward_hook(lambda layer, inputs, output: model.features.update(h=output))

    def loss(output, target):
        penalty = sum(each.square().mean() for each in model.features.values())
        return F.cross_entropy(output, target) + penalty

    return {"model": model, "loss": loss}


class Saver:
    def __init__(self, layer):
        self.output = None
        layer.register_forward_hook(self.save)

    def save(self, layer, inputs, output):
        self.output = output


class Sparsity(nn.Module):
    def __init__(self, saver):
        super().__init__()
        self.saver = saver

    def forward(self, output, target):
        return F.cross_entropy(output, target) + self.saver.output.abs().mean()


@program(loss_refers_to_model=True)
def loss_module_reads_a_hook():
    model = mlp()
    return {"model": model, "loss": Sparsity(Saver(model[1]))}


@program(loss_refers_to_model=True)
def loss_closes_over_the_model():
    model = mlp()

    def loss(output, target):
        return F.cross_entropy(output, target) + model[0].weight.square().sum()

    return {"model": model, "loss": loss}


def with_weight_penalty(output, target, weight):
    return F.cross_entropy(output, target) + weight.square().sum()


@program(loss_refers_to_model=True)
def closure_over_a_list_of_parameters():
    model = mlp()
    weights = [model[0].weight]
    return {"model": model, "loss": lambda out, y: with_weight_penalty(out, y, weights[0])}


class Trainer:
    """Holds the model, an open log, a lock and a running mean of the outputs."""

    def __init__(self):
        self.model, self.lock = mlp(), threading.Lock()
        self.log = sys.__stderr__
        self.center = torch.zeros(3, dtype=torch.float64)

    def loss(self, output, target):
        if not self.model.training:
            return with_weight_penalty(output, target, self.model[0].weight)
        with self.lock:
            self.center.lerp_(output.detach().mean(0).cpu(), 0.1)
        center = self.center.to(output.device)
        return with_weight_penalty(output - 5 * center, target, self.model[0].weight)

    __call__ = loss


@program(loss_refers_to_model=True)
def method_of_a_trainer():
    trainer = Trainer()
    return {"model": trainer.model, "loss": trainer.loss}


@program(loss_refers_to_model=True)
def callable_trainer_with_a_compiled_layer():
    trainer = Trainer()
    trainer.model[1] = torch.compile(nn.Tanh(), backend="eager")
    return {"model": trainer.model, "loss": trainer}


@program(loss_refers_to_model=True)
def tensor_of_both_the_model_and_the_loss():
    trainer = Trainer()
    trainer.model.center = trainer.center
    trainer.model.register_forward_hook(
        lambda model, inputs, output: output + model.training * model.center.to(output.device)
    )
    return {"model": trainer.model, "loss": trainer.loss}


class CountingCriterion(nn.Module):
    """Knows the model without owning it. Its penalty grows, and applies only in training."""

    def __init__(self, model):
        super().__init__()
        self.models = [model]
        self.register_buffer("step", torch.tensor(0))

    def forward(self, output, target):
        if not self.training:
            return F.cross_entropy(output, target)
        self.step += 1
        return with_weight_penalty(output, target, self.step * self.models[0][0].weight / 8)


@program(loss_refers_to_model=True)
def loss_module_knows_the_model():
    model = mlp()
    return {"model": model, "loss": CountingCriterion(model)}


@program(loss_refers_to_model=True)
def loss_clears_the_list_of_a_hook():
    model = mlp()
    model.outputs = outputs = []
    model[1].register_forward_hook(lambda layer, inputs, output: outputs.append(output))

    def loss(output, target):
        penalty = outputs[-1].square().mean()
        outputs.clear()
        return F.cross_entropy(output, target) + penalty

    return {"model": model, "loss": loss}


@program(loss_refers_to_model=True)
def hook_stores_outputs_by_layer():
    model = mlp()
    model.outputs = outputs = {}
    model[1].register_forward_hook(lambda layer, inputs, output: outputs.update({layer: output}))

    def loss(output, target):
        return F.cross_entropy(output, target) + outputs[model[1]].square().mean()

    return {"model": model, "loss": loss}


class SlottedSaver:
    __slots__ = ("output",)

    def save(self, layer, inputs, output):
        self.output = output


@program(loss_refers_to_model=True)
def saver_with_slots():
    model, saver = mlp(), SlottedSaver()
    model[1].register_forward_hook(saver.save)

    def loss(output, target):
        return F.cross_entropy(output, target) + saver.output.square().mean()

    return {"model": model, "loss": loss}


class Variational(nn.Sequential):
    """Its own loss weights a term that `forward` has stored."""

    def __init__(self):
        super().__init__(*mlp())
        self.beta, self.array = 1.0, np.ones(1)
        self.register_buffer("gamma", torch.tensor(1.0))

    def forward(self, x):
        hidden = self[1](self[0](x))
        self.kl = hidden.square().mean()
        return self[2](hidden)

    def loss(self, output, target):
        weight = self.beta * self.gamma * float(self.array[0])
        return F.cross_entropy(output, target) + weight * self.kl


@program(loss_refers_to_model=True)
def loss_is_a_method_of_the_model():
    model = Variational()
    return {"model": model, "loss": model.loss}


class CenteredByLoss(nn.Sequential):
    def __init__(self):
        super().__init__(*mlp())
        self.register_buffer("center", torch.zeros(3))

    def loss(self, output, target):
        if self.training:
            self.center.lerp_(output.detach().mean(0), 0.1)
        return F.cross_entropy(output - 5 * self.center, target)


@program(loss_refers_to_model=True)
def loss_updates_a_buffer_of_the_model():
    model = CenteredByLoss()
    return {"model": model, "loss": model.loss}


class Headless(nn.Sequential):
    def forward(self, x):
        return self[1](self[0](x))

    def loss(self, hidden, target):
        return checkpoint(
            lambda h: F.cross_entropy(self[2](h), target), hidden, use_reentrant=False
        )


@program(loss_refers_to_model=True)
def loss_checkpoints_the_head():
    model = Headless(*mlp())
    return {"model": model, "loss": model.loss, "accuracy": lambda hidden, y: hidden.mean()}


@program(loss_refers_to_model=True)
def checkpoint_of_a_held_parameter():
    model = mlp()
    weight = model[2].weight

    def loss(output, target):
        penalty = checkpoint(
            lambda out: (out @ weight).square().mean(), output, use_reentrant=False
        )
        return F.cross_entropy(output, target) + penalty

    return {"model": model, "loss": loss}


class SquaredNorm(torch.autograd.Function):
    @staticmethod
    def forward(ctx, weight):
        ctx.save_for_backward(weight)
        return weight.square().sum()

    @staticmethod
    def backward(ctx, gradient):
        return 2 * gradient * ctx.saved_tensors[0]


@program(loss_refers_to_model=True)
def custom_function_of_a_held_parameter():
    model = mlp()
    weight = model[0].weight
    return {
        "model": model,
        "loss": lambda output, y: F.cross_entropy(output, y) + SquaredNorm.apply(weight),
    }


class Probe(nn.Module):
    def __init__(self):
        super().__init__()
        self.backbone, self.head = mlp(4, 5), nn.Linear(5, 3)

    def forward(self, x):
        with torch.no_grad():
            features = self.backbone(x)
        return self.head(features)


@program()
def backbone_under_no_grad():
    return {"model": Probe()}


class Scaled(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)
        self.scale = lambda x: x if self.training else 0.8 * x

    def forward(self, x):
        return self.scale(super().forward(x))


@program()
def lambda_reads_training():
    return {"model": Scaled()}


class Teacher(nn.Module):
    """A frozen copy that follows the student, as in self-supervised learning."""

    def __init__(self):
        super().__init__()
        self.student = mlp()
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)

    def forward(self, x):
        if self.training:
            for slow, fast in zip(
                self.teacher.parameters(), self.student.parameters(), strict=True
            ):
                slow.data = 0.9 * slow.data + 0.1 * fast.data
        return F.mse_loss(self.student(x.sin()), self.teacher(x))


def teacher_of(model, loss):
    return [*model.teacher.parameters()]


@program(state=teacher_of)
def momentum_teacher():
    return {"model": Teacher(), "loss": lambda model, batch: model(batch[0])}


class SlowTeacher(Teacher):
    """Follows the student only in every third pass, so the first pass does not show the change."""

    def __init__(self):
        super().__init__()
        self.register_buffer("step", torch.tensor(0))

    def forward(self, x):
        self.step += self.training
        if self.training and self.step % 3 == 0:
            for slow, fast in zip(
                self.teacher.parameters(), self.student.parameters(), strict=True
            ):
                slow.lerp_(fast.detach(), 0.3)
        return F.mse_loss(self.student(x.sin()), self.teacher(x))


@program(state=teacher_of)
def periodic_teacher():
    return {"model": SlowTeacher(), "loss": lambda model, batch: model(batch[0])}


class Centered(nn.Linear):
    """Subtracts a running mean of its outputs, which is a plain attribute."""

    def __init__(self):
        super().__init__(4, 3)
        self.center = torch.zeros(3, dtype=torch.float64)

    def forward(self, x):
        output = super().forward(x)
        if self.training:
            self.center = 0.5 * self.center.to(x.device) + 0.5 * output.detach().mean(0)
        return output - self.center.to(x.device)


@program(state=lambda model, loss: [model.center])
def center_in_an_attribute():
    return {"model": Centered()}


class AnnealedLoss(nn.Module):
    """Its penalty grows with the number of training steps, and applies only in training."""

    def __init__(self):
        super().__init__()
        self.register_buffer("step", torch.tensor(0))

    def forward(self, output, target):
        loss = F.cross_entropy(output, target)
        if not self.training:
            return loss
        self.step += 1
        return loss + self.step * output.square().mean() / 8


@program(state=lambda model, loss: [loss.step])
def annealed_loss():
    return {"model": mlp(), "loss": AnnealedLoss()}


class Recomputed(nn.Sequential):
    def forward(self, x):
        return checkpoint(super().forward, x, use_reentrant=False)


@program()
def activation_checkpointing():
    return {"model": Recomputed(*mlp())}


# Samplers.


def sampled(name):
    model, data, collate = samplers.arguments_of(name)
    return {"model": model, "data": [*data, *[*data][:8]]} | (
        {"collate": collate} if collate else {}
    )


@program(sampler="weighted")
def weighted_sampling():
    return sampled("weighted")


@program(sampler="token buckets")
def token_buckets():
    return sampled("token buckets")


@program(sampler="class groups")
def batches_of_classes():
    return sampled("class groups")


# Patched models.


@program()
def lora_by_patch():
    model = mlp().requires_grad_(False)
    layer, plain = model[0], model[0].forward
    layer.adapter = mlp(4, 7, hidden=2)
    layer.forward = MethodType(lambda self, x: plain(x) + self.adapter(x), layer)
    return {"model": model}


@program()
def prompt_in_closure():
    model = mlp()
    model.prompt = prompt = nn.Parameter(torch.randn(4))
    model.register_forward_pre_hook(lambda layer, inputs: inputs[0] + prompt)
    return {"model": model}


@program()
def masked_gradients():
    model = mlp()
    model.register_buffer("mask", torch.rand(7, 4) < 0.5)
    model[0].weight.register_hook(lambda gradient: gradient * model.mask)
    return {"model": model}


@program()
def backward_hook_reads_gradient():
    model, norms = nn.Sequential(nn.Linear(4, 4), nn.Sequential(nn.Tanh(), mlp())), []
    model[1].register_full_backward_hook(
        lambda block, *_: norms.append(block[1][2].weight.grad.norm().item())
    )
    return {"model": model}


# Scripts.


@program()
def own_autocast():
    def loss(model, batch):
        with torch.autocast("cuda" if torch.cuda.is_available() else "cpu", torch.bfloat16):
            return F.cross_entropy(model(batch[0]), batch[1])

    return {"model": mlp(), "loss": loss}


@program()
def loss_of_shape_one():
    """Detectors often add their terms to `torch.zeros(1)`."""

    def loss(output, target):
        return output.new_zeros(1) + F.cross_entropy(output, target)

    return {"model": mlp(), "loss": loss}


@program()
def penalty_on_trainable_parameters():
    def loss(model, batch):
        trained = [p for p in model.parameters() if isinstance(p, nn.Parameter) and p.requires_grad]
        penalty = sum(p.square().sum() for p in trained)
        return F.cross_entropy(model(batch[0]), batch[1]) + 0.1 * penalty

    return {"model": mlp(), "loss": loss}


@program()
def meta_learning():
    @torch.enable_grad()
    def loss(model, batch):
        (x, y), slow = batch, dict(model.named_parameters())
        total = 0
        for task in zip(x.split(1), y.split(1), strict=True):
            inner = F.cross_entropy(model(task[0].sin()), task[1])
            slopes = torch.autograd.grad(inner, [*slow.values()], create_graph=True)
            fast = {name: slow[name] - 0.1 * g for name, g in zip(slow, slopes, strict=True)}
            total += F.cross_entropy(torch.func.functional_call(model, fast, task[0]), task[1])
        return total / len(x)

    return {"model": mlp(), "loss": loss}


class Annealed(nn.Linear):
    """Counts all its passes, in either mode."""

    def __init__(self):
        super().__init__(4, 3)
        self.register_buffer("calls", torch.tensor(0))

    def forward(self, x):
        self.calls += 1
        return super().forward(x) * (self.calls if self.training else 1)


@program()
def counter_in_a_buffer():
    return {"model": Annealed()}


MODEL = mlp()  # each process draws other weights
MODEL.register_forward_hook(lambda layer, inputs, output: output + MODEL[2].bias)


@program()
def model_built_at_import():
    return {"model": MODEL}


@program(options={"hidden": 5, "weights": {1: 9.0}})
def plain_options(hidden, weights):
    weight = torch.tensor([1.0, weights[1], 1.0], dtype=torch.float64)
    return {"model": mlp(hidden=hidden), "loss": partial(F.cross_entropy, weight=weight)}


@program(options={"args": argparse.Namespace(hidden=5, smoothing=0.1)})
def argparse_options(args):
    loss = nn.CrossEntropyLoss(label_smoothing=args.smoothing)
    return {"model": mlp(hidden=args.hidden), "loss": loss}


class Factorization(nn.Module):
    def __init__(self):
        super().__init__()
        self.users, self.items = nn.Embedding(7, 3, sparse=True), nn.Embedding(5, 3)

    def forward(self, user, item):
        return (self.users(user) * self.items(item)).sum(1)


@program()
def recommender():
    rows = [{"user": n % 7, "item": n % 5, "y": x[0]} for n, (x, _) in enumerate(points())]
    metrics = {"rmse": lambda output, target: F.mse_loss(output, target).sqrt()}
    return {"model": Factorization(), "loss": F.mse_loss, "data": rows, "metrics": metrics}


@program()
def embedding_with_max_norm():
    model = nn.Sequential(nn.EmbeddingBag(9, 4, max_norm=0.8), mlp())
    return {"model": model, "data": [((3 * x).long() % 9, y) for x, y in points()]}


# Workers with different vocabularies would average different letters, so a run refuses that.
ON_RAY = sorted(PROGRAMS.keys() - {"vocabulary_from_set"})
ON_GPU = sorted(PROGRAMS.keys() - {"recommender"})  # the pretended GPU has no sparse gradients
