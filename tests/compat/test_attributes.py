"""Objects have the names and hashes under which release 0.16 has stored them."""

import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from decentral import Task

DATA = torch.arange(12.0).view(6, 2), torch.arange(6) % 2


class OwnTask(Task):
    pass


class WithEpochs(TensorDataset):
    def set_epoch(self, epoch):
        pass


def loss_of_model(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def hook(model, now):
    pass


def evaluate(model):
    return {}


def task_of(case):
    model = torch.nn.Linear(2, 2)
    loader = DataLoader(TensorDataset(*DATA), 2)
    if case == "subclass":
        return OwnTask(model, cross_entropy, DATA)
    if case == "assigned":
        task = Task(model, loss_of_model, loader)
        task.evaluate = evaluate
        task.before_step = hook
        return task
    arguments = {
        "plain": (cross_entropy, DATA, DATA),
        "loader": (loss_of_model, loader),
        "epochs": (cross_entropy, WithEpochs(*DATA)),
        "per worker": (cross_entropy, [TensorDataset(*DATA), TensorDataset(*DATA)]),
    }
    if case == "hooks":
        return Task(model, loss_of_model, loader, after_step=hook, evaluate=evaluate)
    return Task(model, *arguments[case])
