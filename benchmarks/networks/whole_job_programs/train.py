"""Train and save a model, in a plain loop or with `decentral.run`, and print the results as JSON.

The only argument is a JSON object with the arguments of `train`.
"""

import json
import sys
import tempfile
import time
from itertools import chain, islice, repeat
from statistics import fmean
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

import decentral

MODULE = "benchmarks.networks.whole_job_programs.train"
RECORD_EVERY = 10


def load(folder: str) -> tuple[nn.Module, Any, Any]:
    """Return the model, the training set and the test set that whole_job.py has prepared."""
    train, test = torch.load(f"{folder}/data.pt", mmap=True)
    from transformers import AutoModelForSequenceClassification

    return AutoModelForSequenceClassification.from_pretrained(folder), train, test


def task(workers: int, seed: int, folder: str) -> decentral.Task:
    model, train, test = load(folder)
    return decentral.Task(model, train=train, test=test)


def plain_loop(out: str, lr: float, steps: int, batch_size: int, **source: Any) -> dict[str, Any]:
    """Train on one machine, without decentral."""
    torch.manual_seed(0)
    model, *sets = load(**source)
    train, test = (torch.utils.data.TensorDataset(*tensors) for tensors in sets)
    optimizer = torch.optim.AdamW(model.train().parameters(), lr, fused=True)
    schedule = torch.optim.lr_scheduler.PolynomialLR(optimizer, steps)
    epochs = repeat(DataLoader(train, batch_size, shuffle=True, drop_last=True))
    losses, curve, began = [], [], time.time()
    for x, labels in islice(chain.from_iterable(epochs), steps):
        loss = model(x, labels=labels).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        losses.append(loss.item())
        if len(losses) % RECORD_EVERY == 0:
            curve.append([time.time() - began, fmean(losses[-RECORD_EVERY:])])
    training_s = time.time() - began
    model.eval()
    with torch.no_grad():
        total = sum(model(x, labels=y).loss * len(y) for x, y in DataLoader(test, batch_size))
    evaluation_s = time.time() - began - training_s
    torch.save(model.state_dict(), f"{out}/model.pt")
    parts = {"computing": training_s, "waiting": 0.0, "evaluation": evaluation_s}
    return {"loss": float(total) / len(test), "began": began, "parts_s": parts, "curve": curve}


def train(keys: dict[str, Any] | None, lr: float, steps: int, **options: Any) -> dict[str, Any]:
    """Train with the config `keys`, or in a plain loop if they are None."""
    with tempfile.TemporaryDirectory() as out:
        if keys is None:
            return plain_loop(out, lr, steps, **options)
        config = keys | {
            "steps": steps,
            "task": {"name": f"{MODULE}:task", **options},
            "optimizer": {"name": "adamw", "lr": lr},
            "lr_schedule": {"name": "polynomial", "total_iters": steps},
        }
        run, called = decentral.run, time.time()
        result = run(config, out=f"{out}/run")
    parts = result.summary["time"]
    parts["computing"] += parts["data"]
    return {
        "loss": result.summary["final"]["eval_loss"],
        "began": called + parts["start"],
        "parts_s": {name: parts[name] for name in ("computing", "waiting", "evaluation")},
        "curve": result.metrics[["time_s", "loss"]].values.tolist(),
    }


if __name__ == "__main__":
    print(json.dumps(train(**json.loads(sys.argv[1]))))
