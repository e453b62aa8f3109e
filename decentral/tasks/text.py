"""The task `text`: a small GPT learns a text character by character."""

import math
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Any

import numpy as np
import torch
from pydantic import Field, PositiveInt
from torch import Tensor, nn
from torch.nn import functional

from decentral.config.decoding import decode
from decentral.config.options import call_chosen
from decentral.errors import UserError
from decentral.tasks.huggingface import load_columns
from decentral.tasks.models import build_model
from decentral.tasks.task import Task

STD = 0.02  # standard deviation of the initial weights, as in GPT-2
MAX_BYTES = 2**30
BLOCK = 2**22  # characters tokenized at a time


def text(
    workers: int,
    seed: int,
    *,
    file: str | None = None,
    data: Mapping[str, Any] | None = None,
    model: Mapping[str, Any] = MappingProxyType({"name": "gpt"}),
    context: PositiveInt = 64,
    test_fraction: Annotated[float, Field(gt=0, le=0.9)] = 0.1,
) -> Task:
    """Predict each character of a text from the characters before it.

    The loss is cross-entropy, in nats. Samples do not overlap, and the target of a sample is the
    next character at each position.

    Args:
        workers: the number of workers, each of which needs at least one sample.
        seed: determines the initial model.
        file: a text file in UTF-8.
        data: an alternative to `file`: the `name` of a source in `TEXTS`, and its options.
        model: the name of a model in `MODELS`, and its options.
        context: the number of consecutive characters in a sample.
        test_fraction: the fraction of the samples, at the end of the text, used as the test set.

    Returns:
        The task.

    Raises:
        UserError: if the file is not text, or is too short.
    """
    if (data is None) == (file is None):
        raise UserError(
            "text needs either task.file, the path of a text, or task.data, such as"
            f" {{name: huggingface, path: NAME}}; got {'neither' if data is None else 'both'}",
            "task.file",
        )
    name = file or "the text"
    content = _read(file) if file is not None else call_chosen(TEXTS, data, "task.data", "data set")
    vocabulary, tokens = _tokenized(content)
    del content
    count = (len(tokens) - 1) // context
    tests = max(1, round(count * test_fraction))
    if count - tests < max(1, workers):
        raise UserError(
            f"{workers} workers need {workers} samples to train on and {tests} to test, but {name}"
            f" has {len(tokens)} characters, or {max(count, 0)} samples; use a longer text or a"
            " smaller task.context",
            "task.file",
        )
    x, y = (part[: count * context].view(count, context) for part in (tokens, tokens[1:]))
    return Task(
        model=build_model(model, (context,), vocabulary, seed, table=MODELS),
        loss=next_character_loss,
        train=(x[:-tests], y[:-tests]),
        test=(x[-tests:], y[-tests:]),
    )


def next_character_loss(scores: Tensor, target: Tensor) -> Tensor:
    """Return the mean cross-entropy of scores [..., T, vocabulary] for `target` [..., T]."""
    return functional.cross_entropy(scores.flatten(0, -2), target.flatten().long())


def _tokenized(text: str) -> tuple[int, Tensor]:
    """Return the vocabulary size of `text`, and the token of each character, int32 [characters].

    Tokens are numbered in Unicode order. The text is converted in blocks, because UTF-32 takes 4
    bytes per character.
    """
    parts = range(0, len(text), BLOCK)
    numbers = np.zeros(sys.maxunicode + 1, np.int32)  # the token of each code point
    tokens = np.empty(len(text), np.int32)

    def characters(start: int) -> np.ndarray:
        return np.frombuffer(text[start : start + BLOCK].encode("utf-32-le"), "<u4")

    for start in parts:
        numbers[characters(start)] = 1
    vocabulary = int(numbers.sum())
    numbers[numbers > 0] = range(vocabulary)
    for start in parts:
        tokens[start : start + BLOCK] = numbers[characters(start)]
    return vocabulary, torch.from_numpy(tokens)


def huggingface(
    path: str, subset: str | None = None, column: str | None = None, split: str = "train"
) -> str:
    """Load a Hugging Face text column: `path` is a name such as `Salesforce/wikitext`, or a folder.

    The rows are joined with newlines. To load part of a large data set, use a slice such as `split:
    "train[:10%]"`.
    """
    (rows,) = load_columns(path, subset, split, {"string": column})
    return "\n".join(row or "" for row in rows)


TEXTS: dict[str, Callable[..., str]] = {"huggingface": huggingface}


def _read(file: str) -> str:
    try:
        if Path(file).stat().st_size <= MAX_BYTES:
            with open(file, "rb") as source:
                content = source.read(MAX_BYTES + 1)  # a pipe or a device has no size
            if len(content) <= MAX_BYTES:
                return decode(content, file)
    except (OSError, ValueError) as error:  # ValueError: no text, or a null character in the path
        reason = getattr(error, "strerror", None) or error
        raise UserError(f"cannot read the text {file!r}: {reason}", "task.file") from None
    raise UserError(f"a text has at most 1 GiB; {Path(file).name} is larger", "task.file")


def gpt(
    shape: Sequence[int],
    classes: int,
    *,
    width: PositiveInt = 64,
    layers: PositiveInt = 2,
    heads: PositiveInt = 4,
) -> nn.Module:
    """Build a GPT language model. `heads` must divide `width`.

    `shape` is [context], and `classes` is the vocabulary size.
    """
    if width % heads:
        raise UserError(
            f"the heads share the width evenly; got {heads} heads and width {width}",
            "task.model.heads",
        )
    (context,) = shape
    return GPT(context, classes, width, layers, heads)


class Attention(nn.Module):
    """Causal multi-head self-attention: position t attends to positions 0 .. t.

    torch's built-in attention does not work under vmap on CPUs.
    """

    def __init__(self, width: int, heads: int):
        super().__init__()
        self.heads = heads
        self.qkv = nn.Linear(width, 3 * width)
        self.out = nn.Linear(width, width)

    def forward(self, x: Tensor) -> Tensor:
        batch, T, width = x.shape
        split = (batch, T, 3, self.heads, width // self.heads)
        # Each is [batch, heads, T, width / heads].
        q, k, v = self.qkv(x).reshape(split).permute(2, 0, 3, 1, 4)
        causal_mask = x.new_full((T, T), -math.inf).triu(1)
        scores = (q / math.sqrt(q.shape[-1])) @ k.transpose(-1, -2) + causal_mask
        weights = scores.softmax(dim=-1)
        return self.out((weights @ v).transpose(1, 2).reshape(batch, T, width))


class Block(nn.Module):
    """A transformer block: x + attention(norm(x)), then x + mlp(norm(x))."""

    def __init__(self, width: int, heads: int):
        super().__init__()
        self.norm_attention = nn.LayerNorm(width)
        self.attention = Attention(width, heads)
        self.norm_mlp = nn.LayerNorm(width)
        self.widen = nn.Linear(width, 4 * width)
        self.narrow = nn.Linear(4 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.attention(self.norm_attention(x))
        return x + self.narrow(functional.gelu(self.widen(self.norm_mlp(x))))


class GPT(nn.Module):
    """A language model that maps tokens [batch, T] to next-token scores [batch, T, vocabulary].

    The architecture and initialisation are those of GPT-2 (Radford et al. 2019), without dropout.
    """

    def __init__(self, context: int, vocabulary: int, width: int, layers: int, heads: int):
        super().__init__()
        self.characters = nn.Embedding(vocabulary, width)
        self.positions = nn.Embedding(context, width)
        self.blocks = nn.ModuleList(Block(width, heads) for _ in range(layers))
        self.norm = nn.LayerNorm(width)
        for name, parameter in self.named_parameters():
            if parameter.dim() == 2:
                is_residual = name.endswith(("out.weight", "narrow.weight"))
                nn.init.normal_(parameter, std=STD / (math.sqrt(2 * layers) if is_residual else 1))
            elif name.endswith("bias"):
                nn.init.zeros_(parameter)

    def forward(self, characters: Tensor) -> Tensor:
        positions = torch.arange(characters.shape[-1], device=characters.device)
        x = self.characters(characters) + self.positions(positions)
        for block in self.blocks:
            x = block(x)
        return functional.linear(self.norm(x), self.characters.weight)


MODELS: dict[str, Callable[..., nn.Module]] = {"gpt": gpt}
