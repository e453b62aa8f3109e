"""The models, data and DDP recipes of ddp_recipe.py."""

import json
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import decentral
from benchmarks.networks.whole_job_programs import jobs
from decentral.tasks.digits import digits

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
NOVELS, CHARACTERS, TOKENS, TEST_PASSAGES = 8, 150_000, 24, 2000


class Job(NamedTuple):
    """DDP's recipe for a model. `batch_size` is that of all workers together."""

    model: str
    steps: int
    batch_size: int
    optimizer: dict[str, Any]
    clip_norm: float | None = 1.0


EMBEDDING = {"embedding": {"params": jobs.EMBEDDING, "lr": 0.03}}
ADAMW = {"name": "adamw", "lr": 0.006, "betas": [0.6, 0.999], "weight_decay": 0.04}
TRANSFORMER = Job("transformer", 600, 32, ADAMW | {"param_groups": EMBEDDING})
RESNET = Job("resnet", 300, 128, {"name": "adamw", "lr": 0.008, "weight_decay": 0.05})
RESNET_SGD = Job("resnet", 300, 128, jobs.JOBS["resnet"].optimizer | {"lr": 0.0667}, None)
FINE_TUNING = Job("minilm", 150, 32, {"name": "adamw", "lr": 8e-4, "weight_decay": 0.01})
DIGITS = Job(
    "digits", 150, 32, {"name": "adamw", "lr": 0.02, "betas": [0.9, 0.95], "weight_decay": 0.05}
)


class Classifier(nn.Module):
    """Two pretrained layers with frozen embeddings, and a linear head on their mean output."""

    def __init__(self, folder: str):
        from transformers import AutoModel

        super().__init__()
        self.encoder = AutoModel.from_pretrained(folder, add_pooling_layer=False).train()
        self.encoder.embeddings.requires_grad_(False)
        self.head = nn.Linear(self.encoder.config.hidden_size, NOVELS)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.head(self.encoder(tokens).last_hidden_state.mean(1))


def prepare_fine_tuning(books: Path, folder: Path, name: str) -> None:
    """Save two layers of the model `name`, and passages that are labelled with their novel."""
    from transformers import AutoModel, AutoTokenizer

    with books.open(encoding="utf-8") as lines:
        texts = [json.loads(line)["text"][:CHARACTERS] for line in lines]
    texts = [*islice(texts, 0, None, min(20, max(1, len(texts) // NOVELS)))][:NOVELS]
    tokenized = AutoTokenizer.from_pretrained(name)(texts, verbose=False).input_ids
    passages = [torch.tensor(ids[: len(ids) // TOKENS * TOKENS]) for ids in tokenized]
    x = torch.cat(passages).view(-1, TOKENS)
    y = torch.repeat_interleave(torch.tensor([len(each) // TOKENS for each in passages]))
    order = torch.randperm(len(x), generator=torch.Generator().manual_seed(0))
    test, train = order.tensor_split([min(TEST_PASSAGES, len(x) // 4)])
    torch.save([(x[train], y[train]), (x[test], y[test])], folder / "data.pt")
    layers = min(2, AutoModel.from_pretrained(name).config.num_hidden_layers)
    model = AutoModel.from_pretrained(name, num_hidden_layers=layers, add_pooling_layer=False)
    model.save_pretrained(folder)


def task(workers: int, seed: int, model: str, folder: str) -> decentral.Task:
    if model == "digits":
        return digits(workers, seed, model={"name": "mlp", "hidden": [64, 64]})
    if model != "minilm":
        return jobs.task(workers, seed, model, folder, step_s=0.0)
    torch.manual_seed(seed)
    return decentral.Task(Classifier(folder), cross_entropy, *torch.load(f"{folder}/data.pt"))
