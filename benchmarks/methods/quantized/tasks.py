"""The task of gpt.yaml and ../slow_link.py."""

from pathlib import Path

import torch

import decentral
from benchmarks.methods import language_models
from decentral.tasks.text import next_character_loss


def characters(workers: int, seed: int, *, file: str, width: int = 64) -> decentral.Task:
    """Build a GPT that predicts the next ASCII character. Width 64 has 110,000 parameters."""
    text = torch.frombuffer(bytearray(Path(file).read_bytes()), dtype=torch.uint8)
    samples = text[text < 128].unfold(0, 65, 65).long()
    samples = samples[torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))]
    test, train = samples[:512], samples[512:]
    return decentral.Task(
        model=language_models.gpt(width, seed, context=64, vocabulary=128),
        loss=next_character_loss,
        train=(train[:, :-1], train[:, 1:]),
        test=(test[:, :-1], test[:, 1:]),
    )
