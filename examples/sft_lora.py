"""Fine-tune a pretrained language model with LoRA, in the SFTTrainer of TRL.

    pip install 'transformers[torch]>=5.27' peft trl
    torchrun --nproc_per_node 2 examples/sft_lora.py book.txt

Each line of the text is a sample. To go on after a stop, add --resume. On several machines, see
"Launchers" in docs/wrapper.md; they need no common folder.
"""

import argparse

import torch
from datasets import Dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

import decentral.hf

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("text", help="a text file")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--period", type=int, default=20, help="steps between two averages")
parser.add_argument("--resume", action="store_true")
options = parser.parse_args()

with open(options.text) as file:
    lines = [line.strip() for line in file if line.strip()]

has_gpu = torch.cuda.is_available()
average = decentral.hf.Average("diloco", period=options.period, lr=0.7, momentum=0.5)
trainer = SFTTrainer(
    options.model,
    SFTConfig(
        "sft-out",
        max_steps=options.steps,
        learning_rate=3e-4,
        save_steps=0.5,  # twice in a training
        save_on_each_node=True,
        report_to="none",
        use_cpu=not has_gpu,
        bf16=has_gpu,
    ),
    train_dataset=Dataset.from_dict({"text": lines[32:]}),
    eval_dataset=Dataset.from_dict({"text": lines[:32]}),
    peft_config=LoraConfig(r=8, target_modules="all-linear"),
    callbacks=[average],
)
trainer.train(resume_from_checkpoint=options.resume)
trainer.save_model()  # the mean of all workers' adapters
loss = trainer.evaluate()["eval_loss"]
if trainer.is_world_process_zero():
    print(f"held-out loss {loss:.6f} after {trainer.state.global_step} steps")
