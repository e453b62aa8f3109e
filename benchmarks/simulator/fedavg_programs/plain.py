"""FedAvg as a plain loop, which reuses one model for all clients."""

import job
import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

torch.manual_seed(job.SEED)
model = job.lenet()
loaders = [*map(job.client_loader, range(job.CLIENTS))]
server = parameters_to_vector(model.parameters()).detach()
for number in range(1, job.ROUNDS + 1):
    total, samples = torch.zeros_like(server), 0
    for client in torch.randperm(job.CLIENTS)[: job.SAMPLED].tolist():
        vector_to_parameters(server.clone(), model.parameters())
        job.train_one_epoch(model, loaders[client])
        size = len(loaders[client].dataset)
        total += size * parameters_to_vector(model.parameters()).detach()
        samples += size
    server = total / samples
    if number % job.EVALUATE_EVERY == 0 or number == job.ROUNDS:
        vector_to_parameters(server.clone(), model.parameters())
        print(f"accuracy {job.accuracy(model)}")
