"""Fine-tune a pretrained language model with LoRA, in the Trainer of transformers.

    pip install 'transformers[torch]>=5.27' peft
    torchrun --nproc_per_node 2 examples/lora_trainer.py book.txt

With --save-every 50 you can go on after a stop: add --resume. On several machines, see
"Launchers" in docs/wrapper.md.
"""

import argparse
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

import decentral.hf

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("text", help="a text file")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--period", type=int, default=20, help="steps between two averages")
parser.add_argument("--length", type=int, default=128, help="tokens in a sample")
parser.add_argument("--out", default="lora-out")
parser.add_argument("--save-every", type=int, help="steps between two checkpoints")
parser.add_argument("--resume", action="store_true")
options = parser.parse_args()

tokenizer = AutoTokenizer.from_pretrained(options.model)
with open(options.text) as file:
    tokens = tokenizer(file.read(), return_tensors="pt").input_ids[0]
samples: Any = [{"input_ids": p, "labels": p} for p in tokens.split(options.length)[:-1]]

has_gpu = torch.cuda.is_available()
dtype = torch.bfloat16 if has_gpu else torch.float32  # bfloat16 is slow on most processors
model = AutoModelForCausalLM.from_pretrained(options.model, dtype=dtype)
trainer = Trainer(
    get_peft_model(model, LoraConfig(r=8, target_modules="all-linear")),
    TrainingArguments(
        options.out,
        max_steps=options.steps,
        learning_rate=3e-4,
        per_device_train_batch_size=8,
        save_strategy="steps" if options.save_every else "no",
        save_steps=options.save_every or 1,
        save_on_each_node=True,  # for machines without a common folder
        report_to="none",
        use_cpu=not has_gpu,
    ),
    train_dataset=samples[16:],  # the trainer gives each process a part of it
    eval_dataset=samples[:16],
    callbacks=[decentral.hf.Average("diloco", period=options.period)],
)
trainer.train(resume_from_checkpoint=options.resume)
trainer.save_model()  # the mean of all workers' adapters
loss = trainer.evaluate()["eval_loss"]
if trainer.is_world_process_zero():
    sent: Any = trainer.optimizer.optimizer.bytes_sent / 1e6
    print(f"held-out loss {loss:.3f} after {trainer.state.global_step} steps; sent {sent:.1f} MB")
