"""A Llama in the Trainer of transformers. It knows nothing of decentral."""

import time

import common
import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

options = common.options()
train, held_out = common.samples(options.text)
config = LlamaConfig(
    vocab_size=256,
    hidden_size=options.width,
    intermediate_size=8 * options.width // 3,
    num_hidden_layers=common.LAYERS,
    num_attention_heads=common.HEADS,
)
model = LlamaForCausalLM(config)
arguments = TrainingArguments(
    "trainer-out",
    max_steps=options.steps,
    learning_rate=common.LR,
    warmup_steps=options.steps // 10,
    per_device_train_batch_size=common.BATCH,
    ddp_find_unused_parameters=False,
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
    use_cpu=True,
)
data = [{"input_ids": sample, "labels": sample} for sample in train]
trainer = Trainer(model, arguments, train_dataset=data)

began = time.perf_counter()
trainer.train()
seconds = common.seconds_since(began)

with torch.no_grad():
    common.report(seconds, model(held_out, labels=held_out).loss.item())
