"""The GPT in Lightning's Trainer. It knows nothing of decentral."""

import os
import time

import common
import lightning
import torch
from torch.utils.data import DataLoader

options = common.options()
train, held_out = common.samples(options.text)


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.gpt = common.GPT(options.width)

    def training_step(self, batch):
        return self.gpt(batch)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), common.LR)
        scheduler = torch.optim.lr_scheduler.LambdaLR(
            optimizer, lambda step: common.rate(step, options.steps)
        )
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


module = Module()
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy="ddp",
    num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    max_steps=options.steps,
    gradient_clip_val=1.0,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
)

began = time.perf_counter()
trainer.fit(module, DataLoader(train, common.BATCH, shuffle=True))
seconds = common.seconds_since(began)

with torch.no_grad():
    common.report(seconds, module.gpt(held_out).item())
