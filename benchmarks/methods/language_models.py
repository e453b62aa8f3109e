"""A small GPT, and the tasks of predicting the next token or character, for other benchmarks.

benchmarks/common/books.py builds books.jsonl. The eight authors with the most text are used.
"""

import functools
import json
import random
from collections import defaultdict
from pathlib import Path

import numpy as np
import torch
from tokenizers import Tokenizer, models, pre_tokenizers, trainers
from torch import Tensor

import decentral
from decentral.tasks import seeded
from decentral.tasks.text import GPT, next_character_loss

AUTHORS, PASSAGES = 8, 1000  # the text of an author is cut into so many passages
HELD_OUT = 5  # passages of each author for the test, and as many to choose learning rates
CHARACTERS = 1_000_000  # of each author to train on, at most; a run of width 48 reads half
VOCABULARY, CONTEXT, LAYERS = 512, 64, 2
BATCH = 16  # samples in a step of all workers


@functools.cache
def read(file: str) -> dict[str, Tensor]:
    """Samples of CONTEXT + 1 tokens: `train` [authors, samples, tokens], `validation` and `test`
    [samples, tokens]."""
    texts: dict[str, str] = defaultdict(str)
    with open(file, encoding="utf-8") as lines:
        for book in map(json.loads, lines):
            texts[book["author"]] += book["text"]
    if len(texts) < AUTHORS:
        raise SystemExit(f"{file} has texts of {len(texts)} authors, but {AUTHORS} are needed")
    train, validation, test = [], [], []
    for text in sorted(texts.values(), key=len, reverse=True)[:AUTHORS]:
        size = -(-len(text) // PASSAGES)
        passages = [text[start : start + size] for start in range(0, len(text), size)]
        random.Random(0).shuffle(passages)
        test += passages[:HELD_OUT]
        validation += passages[HELD_OUT : 2 * HELD_OUT]
        train.append("".join(passages[2 * HELD_OUT :])[:CHARACTERS])

    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel()
    trainer = trainers.BpeTrainer(vocab_size=VOCABULARY, show_progress=False)
    tokenizer.train_from_iterator(train, trainer)

    def samples(texts: list[str]) -> Tensor:
        tokens = [token for text in tokenizer.encode_batch(texts) for token in text.ids]
        return torch.tensor(tokens).unfold(0, CONTEXT + 1, CONTEXT + 1).contiguous()

    authors = [samples([text]) for text in train]
    fewest = min(map(len, authors))
    return {
        "train": torch.stack([author[:fewest] for author in authors]),
        "validation": samples(validation),
        "test": samples(test),
    }


def gpt(width: int, seed: int, context: int = CONTEXT, vocabulary: int = VOCABULARY) -> GPT:
    with seeded(seed):
        model = GPT(context, vocabulary, width, LAYERS, heads=width // 16)
    for parameter in model.parameters():
        if parameter.dim() == 2:
            parameter.data *= 5  # GPT-2's initial values suit a width of 768, and are small here
    return model


def books(workers: int, seed: int, *, file: str, width: int, by_author: bool) -> decentral.Task:
    """The task: predict the next token."""
    train = read(file)["train"]
    x = train.flatten(0, 1)
    return decentral.Task(
        model=gpt(width, seed),
        loss=next_character_loss,
        train=(x[:, :-1], x[:, 1:]),
        shards=torch.arange(len(x)).split(train.shape[1]) if by_author else None,
    )


@torch.no_grad()
def loss_on(samples: Tensor, model: torch.nn.Module) -> float:
    """Mean loss of a token."""
    parts = samples.split(256)
    losses = [next_character_loss(model(part[:, :-1]), part[:, 1:]).item() for part in parts]
    return float(np.average(losses, weights=[len(part) for part in parts]))


def characters(workers: int, seed: int, *, file: str, width: int = 64) -> decentral.Task:
    """Build a GPT that predicts the next ASCII character. Width 64 has 110,000 parameters."""
    text = torch.frombuffer(bytearray(Path(file).read_bytes()), dtype=torch.uint8)
    samples = text[text < 128].unfold(0, 65, 65).long()
    samples = samples[torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))]
    test, train = samples[:512], samples[512:]
    return decentral.Task(
        model=gpt(width, seed, context=64, vocabulary=128),
        loss=next_character_loss,
        train=(train[:, :-1], train[:, 1:]),
        test=(test[:, :-1], test[:, 1:]),
    )
