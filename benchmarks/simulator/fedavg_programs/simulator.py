"""FedAvg in decentral's simulator."""

import math

import job
import torch

import decentral

torch.manual_seed(job.SEED)
loaders = [*map(job.client_loader, range(job.CLIENTS))]
task = decentral.Task(job.lenet(), torch.nn.CrossEntropyLoss(), loaders, job.test_loader())
result = decentral.run(
    {"engine": "sim", "workers": job.CLIENTS, "epochs": job.ROUNDS, "seed": job.SEED},
    task=task,
    algorithm={"name": "local_sgd", "local_epochs": 1},
    weighting="samples",
    participation=job.SAMPLED / job.CLIENTS,
    optimizer={"name": "sgd", "lr": job.LR},
    record={"evaluations": math.ceil(job.ROUNDS / job.EVALUATE_EVERY)},
)
print(f"accuracy {result.summary['final']['eval_accuracy']}")
