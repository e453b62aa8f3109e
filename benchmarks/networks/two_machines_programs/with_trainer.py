"""The GPT in the Trainer of transformers."""

import time

import common
import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

import decentral
import decentral.hf

options = common.options()
train, held_out = common.samples(options.text)


class Model(common.GPT):
    def forward(self, tokens):
        return {"loss": super().forward(tokens)}


class TorchHook(TrainerCallback):
    def on_train_begin(self, *arguments, **others):
        common.add_torch_hook(trainer.model_wrapped, options)


model = Model(options.width)
arguments = TrainingArguments(
    "trainer-out",
    max_steps=options.steps,
    learning_rate=options.lr,
    weight_decay=0.01,
    warmup_steps=options.steps // 10,
    per_device_train_batch_size=common.BATCH,
    gradient_accumulation_steps=options.accumulate,
    ddp_find_unused_parameters=False,
    train_sampling_strategy="sequential",
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
    use_cpu=True,
)
data = [{"tokens": sample} for sample in train]
trainer = Trainer(model, arguments, train_dataset=data, callbacks=[TorchHook()])
if options.bits:
    decentral.compress_gradients(trainer, bits=options.bits)
if options.diloco:
    trainer.add_callback(decentral.hf.Average(**common.diloco(options)))

trainer.accelerator.wait_for_everyone()
began = time.perf_counter()
trainer.train()
seconds = time.perf_counter() - began

with torch.no_grad():
    common.report(seconds, model(held_out)["loss"].item())
