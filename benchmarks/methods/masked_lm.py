"""How many steps do Gossip-PGA, gossip and Local SGD need for DDP's loss, with BERT and LAMB?

    python -m benchmarks.methods.masked_lm --text tinyshakespeare.txt \
        --out benchmarks/results/methods/masked_lm.json

A small BERT learns to fill in masked characters, with 8 simulated workers. It has rotary positions
(RoFormer), because with learned positions it barely uses the context in so short a run. Each
method's rate is tuned on a validation set. A method that misses DDP's test loss then trains for
more steps, with a stretched schedule, until its mean over the seeds reaches that loss.
"""

import os
import time
from pathlib import Path
from statistics import mean
from typing import Annotated, Any

import torch
import typer
from torch import Tensor, nn
from transformers import RoFormerConfig, RoFormerForMaskedLM

import decentral
from benchmarks.common import machine
from benchmarks.methods.tuning import losses_of, tuned
from decentral.config.reading import load
from decentral.tools.compare.worth import length_for

CONTEXT, MASKED = 20, 3  # characters in a sample, and how many of them are predicted
WIDTH, LAYERS, HEADS = 48, 2, 3
WORKERS, BATCH, PERIOD = 8, 8, 6
TRAIN_SAMPLES, HELD_OUT_SAMPLES = 200_000, 2000
LENGTHS = (1.25, 1.5, 2, 3)  # multiples of DDP's steps
FIRST_RATE = 0.04  # from which the tuning starts
TASK = "benchmarks.methods.masked_lm:task"
GRAPH = {"topology": "one_peer_exponential"}
METHODS: dict[str, dict[str, Any]] = {
    "DDP": {"algorithm": {"name": "parallel_sgd"}},
    "Gossip-PGA": {"algorithm": {"name": "gossip_pga", "period": PERIOD}, **GRAPH},
    "Gossip SGD": {"algorithm": {"name": "gossip_sgd"}, **GRAPH},
    "Local SGD": {"algorithm": {"name": "local_sgd", "period": PERIOD}},
}


def masked(characters: Tensor, count: int, mask: int, seed: int) -> tuple[Tensor, Tensor]:
    """Draw `count` passages, and return them with `mask` in some places, and the labels."""
    generator = torch.Generator().manual_seed(seed)
    starts = torch.randint(len(characters) - CONTEXT, (count, 1), generator=generator)
    passages = characters[starts + torch.arange(CONTEXT)]
    is_masked = torch.rand(count, CONTEXT, generator=generator).argsort(dim=1) < MASKED
    return passages.masked_fill(is_masked, mask), passages.masked_fill(~is_masked, -100)


def loss(output: Any, labels: Tensor) -> Tensor:
    return nn.functional.cross_entropy(output.logits.flatten(0, 1), labels.flatten())


def task(workers: int, seed: int, text: str) -> decentral.Task:
    """Fill in the bytes of a text. Its last tenth is held out, for the validation and the test."""
    content = torch.frombuffer(bytearray(Path(text).read_bytes()), dtype=torch.uint8)
    alphabet, characters = content.unique(return_inverse=True)
    train, validation, test = characters.tensor_split([len(content) * n // 20 for n in (18, 19)])
    mask = len(alphabet)
    config = RoFormerConfig(
        vocab_size=mask + 1,
        hidden_size=WIDTH,
        intermediate_size=4 * WIDTH,
        num_hidden_layers=LAYERS,
        num_attention_heads=HEADS,
        max_position_embeddings=CONTEXT,
        hidden_dropout_prob=0.0,
        attention_probs_dropout_prob=0.0,
        pad_token_id=None,
    )
    return decentral.Task(
        RoFormerForMaskedLM(config),
        loss,
        train=masked(train, TRAIN_SAMPLES, mask, seed),
        test=masked(test, HELD_OUT_SAMPLES, mask, 0),
        validation=masked(validation, HELD_OUT_SAMPLES, mask, 0),
    )


def main(
    text: Annotated[Path, typer.Option(help="The text, such as Tiny Shakespeare.")],
    steps: Annotated[int, typer.Option(help="The steps of DDP.")] = 500,
    seeds: int = 3,
    out: Annotated[Path | None, typer.Option(help="Write the results to this JSON file.")] = None,
) -> None:
    """Tune each method, and find the steps that it needs for DDP's test loss."""
    started, load_average = time.perf_counter(), os.getloadavg()[0]
    torch.set_num_threads(1)
    decay = {"weight_decay": 0.01, "weight_decay_exclude": "norms_and_biases"}
    common = {
        "workers": WORKERS,
        "steps": steps,
        "task": {"name": TASK, "text": str(text.absolute()), "batch_size": BATCH},
        "optimizer": {"name": "lamb", "lr": FIRST_RATE, **decay},
        "lr_schedule": {"name": "linear_to_zero", "warmup_ratio": 0.1},
        "gradient": {"clip_norm": 1.0},
        "network": {"compute_ms": 1},
    }
    rows: dict[str, dict[str, Any]] = {}
    for name, keys in METHODS.items():
        config = load(common | keys)
        row = rows[name] = tuned(config, seeds, confirms=True)
        target, by_length = rows["DDP"]["loss"], {1.0: row["loss"]}
        for length in LENGTHS:
            if min(by_length.values()) > target:
                longer = load(config, {"steps": round(length * steps)})
                by_length[length] = mean(losses_of(longer, row["lr"], s)[1] for s in range(seeds))
        needed = length_for(target, by_length)
        row["longer"] = [{"steps": round(k * steps), "loss": v} for k, v in by_length.items()]
        row["steps_for_ddp_loss"] = None if needed is None else round(needed * steps)
        print(name, row, flush=True)
    if out is not None:
        figures = {"benchmark": "masked_lm", "methods": rows}
        figures["seconds"] = time.perf_counter() - started
        machine.write(figures | {"machine": machine.describe(load_average, ["transformers"])}, out)


if __name__ == "__main__":
    typer.run(main)
