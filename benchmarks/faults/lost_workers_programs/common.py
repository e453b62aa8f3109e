"""The model and the data of with_launch.py, and a note of each step."""

import os
import time

import torch
from torch import Tensor
from transformers import LlamaConfig, LlamaForCausalLM

PERIOD, SAVE_EVERY = 20, 100
FOLDER = os.environ.get("LOST_WORKERS", "")
STEPS = int(os.environ.get("LOST_WORKERS_STEPS", 10**9))


def llama() -> LlamaForCausalLM:
    torch.manual_seed(0)
    return LlamaForCausalLM(
        LlamaConfig(
            vocab_size=64,
            hidden_size=64,
            intermediate_size=256,
            num_hidden_layers=2,
            num_attention_heads=2,
            max_position_embeddings=64,
        )
    )


def batch(number: int) -> Tensor:
    """Eight samples in which each token follows from the one before, with some noise."""
    draws = torch.Generator().manual_seed(number)
    tokens = torch.randint(64, (8, 64), generator=draws)
    keeps = torch.rand((8, 64), generator=draws) < 0.8
    for place in range(1, 64):
        follows = (5 * tokens[:, place - 1] + 7) % 64
        tokens[:, place] = torch.where(keeps[:, place], follows, tokens[:, place])
    return tokens


def note(
    worker: int, process: int, step: int, number: int, loss: Tensor, folder: str = FOLDER
) -> None:
    """Note that this process has finished a step, with the batch of this number."""
    with open(f"{folder}/{worker}-{process}-{os.getpid()}.txt", "a") as file:
        file.write(f"{time.time():.4f} {step} {number} {loss.item():.4f}\n")
