"""The task of gpt.yaml."""

from pathlib import Path

import torch

import decentral
from benchmarks.methods import language_models
from decentral.tasks.text import next_character_loss


def characters(workers: int, seed: int, *, file: str) -> decentral.Task:
    """Build the task in which a GPT of 110,000 parameters predicts the next ASCII character."""
    text = torch.frombuffer(bytearray(Path(file).read_bytes()), dtype=torch.uint8)
    samples = text[text < 128].unfold(0, 65, 65).long()
    samples = samples[torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))]
    test, train = samples[:512], samples[512:]
    return decentral.Task(
        model=language_models.gpt(64, seed, context=64, vocabulary=128),
        loss=next_character_loss,
        train=(train[:, :-1], train[:, 1:]),
        test=(test[:, :-1], test[:, 1:]),
    )
