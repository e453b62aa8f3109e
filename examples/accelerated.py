"""A training loop with Hugging Face Accelerate, and Local SGD between the processes.

    pip install 'transformers[torch]>=5.27'
    torchrun --nproc_per_node 2 examples/accelerated.py

To go on after a stop, add --resume.
"""

import sys

import torch
from accelerate import Accelerator
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import decentral

x, y = (torch.tensor(part) for part in load_digits(return_X_y=True))
data = TensorDataset(x.float() / 16, y)
train, test = torch.utils.data.random_split(data, [1400, 397], torch.Generator().manual_seed(0))
model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)

accelerator = Accelerator(cpu=not torch.cuda.is_available())
model = accelerator.prepare_model(model, evaluation_mode=True)  # without DDP around it
averaging = decentral.wrap(model, optimizer, "local_sgd", period=8)
optimizer, loader = accelerator.prepare(averaging, DataLoader(train, 32, shuffle=True))

if "--resume" in sys.argv:
    decentral.load("accelerated-out", model, averaging)
for _ in range(10):
    for inputs, labels in loader:
        optimizer.zero_grad()
        accelerator.backward(nn.functional.cross_entropy(model(inputs), labels))
        optimizer.step()
    decentral.save("accelerated-out", model, averaging)

inputs, labels = (part.to(accelerator.device) for part in test[:])
with averaging.averaged(), torch.no_grad():
    accuracy = (model(inputs).argmax(1) == labels).float().mean()
accelerator.print(f"accuracy {accuracy:.3f} after {averaging.steps} steps")
