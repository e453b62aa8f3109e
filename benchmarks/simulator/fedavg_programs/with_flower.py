"""FedAvg in Flower's simulation, with one core for each client that trains."""

import job
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation

client, server = ClientApp(), ServerApp()


def model_of(arrays):
    model = job.lenet()
    model.load_state_dict(arrays.to_torch_state_dict())
    return model


@client.train()
def train(message, context):
    model = model_of(message.content["arrays"])
    loader = job.client_loader(context.node_config["partition-id"])
    job.train_one_epoch(model, loader)
    metrics = MetricRecord({"num-examples": len(loader.dataset)})
    content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics})
    return Message(content, reply_to=message)


def evaluate(number, arrays):
    if number and (number % job.EVALUATE_EVERY == 0 or number == job.ROUNDS):
        print(f"accuracy {job.accuracy(model_of(arrays))}", flush=True)


@server.main()
def main(grid, context):
    torch.manual_seed(job.SEED)
    strategy = FedAvg(
        fraction_train=job.SAMPLED / job.CLIENTS,
        fraction_evaluate=0.0,
        min_available_nodes=job.CLIENTS,
    )
    strategy.start(grid, ArrayRecord(job.lenet().state_dict()), job.ROUNDS, evaluate_fn=evaluate)


if __name__ == "__main__":
    resources = {"client_resources": {"num_cpus": 1, "num_gpus": 0}}
    run_simulation(server, client, job.CLIENTS, backend_config=resources)
