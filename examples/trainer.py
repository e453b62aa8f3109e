"""The Trainer of transformers, with DiLoCo between the processes.

    pip install 'transformers[torch]>=5.27'
    torchrun --nproc_per_node 2 examples/trainer.py book.txt

To go on after a stop, add --resume.
"""

import argparse
import math
from typing import Any

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

import decentral.hf

LENGTH = 64  # of a sample, in bytes

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("text", help="a text file; its bytes are the tokens")
parser.add_argument("--out", default="trainer-out")
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--resume", action="store_true")
options = parser.parse_args()

with open(options.text, "rb") as file:
    tokens = torch.tensor([*file.read()])
samples: Any = [{"input_ids": part, "labels": part} for part in tokens.split(LENGTH)[:-1]]
held_out = len(samples) // 10
model = LlamaForCausalLM(
    LlamaConfig(
        vocab_size=256,
        hidden_size=64,
        intermediate_size=128,
        num_hidden_layers=2,
        num_attention_heads=4,
    )
)
trainer = Trainer(
    model,
    TrainingArguments(
        options.out,
        max_steps=options.steps,
        learning_rate=3e-3,
        per_device_train_batch_size=8,
        save_steps=options.steps // 4,
        report_to="none",
        use_cpu=not torch.cuda.is_available(),
    ),
    train_dataset=samples[held_out:],  # the trainer gives each process a part of it
    eval_dataset=samples[:held_out],
    callbacks=[decentral.hf.Average("diloco", period=10)],
)
trainer.train(resume_from_checkpoint=options.resume)
loss = trainer.evaluate()["eval_loss"]
if trainer.is_world_process_zero():
    print(f"perplexity {math.exp(loss):.2f}")
