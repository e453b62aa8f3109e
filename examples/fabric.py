"""A training loop with Lightning Fabric, and Local SGD between the processes.

    pip install 'lightning>=2.6'
    python examples/fabric.py

To go on after a stop, add --resume.
"""

import sys

import torch
from lightning.fabric import Fabric
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import decentral

fabric = Fabric(devices=2, strategy="ddp")
fabric.launch()
fabric.seed_everything(0, verbose=False)
x, y = (torch.tensor(part) for part in load_digits(return_X_y=True))
data = TensorDataset(x.float() / 16, y)
train, test = torch.utils.data.random_split(data, [1400, 397])
model = fabric.setup_module(nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
optimizer = decentral.wrap(model, optimizer, "local_sgd", period=8)
loader = fabric.setup_dataloaders(DataLoader(train, 32, shuffle=True))

if "--resume" in sys.argv:
    decentral.load("fabric-out", model, optimizer)
for _ in range(10):
    for inputs, labels in loader:
        optimizer.zero_grad()
        fabric.backward(nn.functional.cross_entropy(model(inputs), labels))
        optimizer.step()
    decentral.save("fabric-out", model, optimizer)

inputs, labels = (part.to(fabric.device) for part in test[:])
with optimizer.averaged(), torch.no_grad():
    accuracy = (model(inputs).argmax(1) == labels).float().mean()
fabric.print(f"accuracy {accuracy:.3f} after {optimizer.steps} steps")
