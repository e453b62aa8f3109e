"""The GPT in Lightning's Trainer."""

import os
import time

import common
import lightning
import torch
from torch.utils.data import DataLoader, DistributedSampler

import decentral
import decentral.lightning

options = common.options()
train, held_out = common.samples(options.text)


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.gpt = common.GPT(options.width)

    def on_train_start(self):
        common.add_torch_hook(self.trainer.strategy.model, options)

    def training_step(self, batch):
        return self.gpt(batch)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), options.lr)
        scheduler = torch.optim.lr_scheduler.LambdaLR(
            optimizer, lambda step: common.rate(step, options.steps)
        )
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


module = Module()
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy="ddp" if int(os.environ["WORLD_SIZE"]) > 1 else "auto",
    num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    max_steps=options.steps,
    accumulate_grad_batches=options.accumulate,
    gradient_clip_val=1.0,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
)
if options.bits:
    decentral.compress_gradients(trainer, bits=options.bits)
if options.diloco:
    trainer.callbacks.insert(0, decentral.lightning.Average(**common.diloco(options)))

sampler = DistributedSampler(train, trainer.world_size, int(os.environ["RANK"]), shuffle=False)
began = time.perf_counter()
trainer.fit(module, DataLoader(train, common.BATCH, sampler=sampler))
seconds = time.perf_counter() - began

with torch.no_grad():
    common.report(seconds, module.gpt(held_out).item())
