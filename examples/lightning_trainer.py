"""Local SGD in the Trainer of Lightning, which starts two processes itself.

    pip install 'lightning>=2.6'
    python examples/lightning_trainer.py

To go on after a stop, add --resume.
"""

import sys

import lightning as L
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import decentral.lightning


class Classifier(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def training_step(self, batch, _):
        return nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def validation_step(self, batch, _):
        accuracy = (self.layers(batch[0]).argmax(1) == batch[1]).float().mean()
        self.log("accuracy", accuracy, sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)


x, y = (torch.tensor(part) for part in load_digits(return_X_y=True))
data = TensorDataset(x.float() / 16, y)
train, test = torch.utils.data.random_split(data, [1400, 397], torch.Generator().manual_seed(0))
resumes = "--resume" in sys.argv
average = decentral.lightning.Average("local_sgd", period=8)
trainer = L.Trainer(
    accelerator="cuda" if torch.cuda.device_count() > 1 else "cpu",
    devices=2,
    strategy="ddp",
    max_epochs=20 if resumes else 10,
    logger=False,
    enable_progress_bar=False,
    callbacks=[average, ModelCheckpoint("lightning-out", save_last=True)],
)
loaders = DataLoader(train, 32, shuffle=True), DataLoader(test, 64)
trainer.fit(Classifier(), *loaders, ckpt_path="last" if resumes else None)
accuracy = trainer.callback_metrics["accuracy"]
trainer.print(f"accuracy {accuracy:.3f} after {average.optimizer.steps} steps")
