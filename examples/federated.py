"""Compare FedAvg with Gossip-PGA on four clients, each of which has its own patients.

    cd examples
    decentral compare federated.yaml --out runs/federated

The data are the Wisconsin breast cancer set (Wolberg et al. 1995, CC BY 4.0), as scikit-learn ships
it. Clients differ in their number of patients, and in the size of their tumours.
"""

import torch
from sklearn.datasets import load_breast_cancer
from sklearn.metrics import roc_auc_score
from sklearn.model_selection import train_test_split
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import decentral

PATIENTS = [40, 70, 110, 178]  # of each client


def clients(workers: int, seed: int) -> decentral.Task:
    x, y = (torch.tensor(each).float() for each in load_breast_cancer(return_X_y=True))
    train, held_out = train_test_split(torch.arange(len(x)), train_size=398, random_state=seed)
    x = (x - x[train].mean(0)) / x[train].std(0)
    by_radius = train[x[train, 0].argsort()]
    loaders = [
        DataLoader(TensorDataset(x[rows], y[rows, None]), batch_size=8, shuffle=True)
        for rows in by_radius.split(PATIENTS)
    ]

    def evaluate(model: nn.Module) -> dict[str, float]:
        device = next(model.parameters()).device
        scores = model(x[held_out].to(device)).cpu()
        return {"auc": roc_auc_score(y[held_out], scores)}

    model = nn.Sequential(nn.Linear(30, 16), nn.ReLU(), nn.Linear(16, 1))
    return decentral.Task(model, nn.BCEWithLogitsLoss(), loaders, evaluate=evaluate)
