"""Pretrain a Llama on text: each worker shards its model over its GPUs, and DiLoCo connects them.

Two workers of two processes, on one machine without a GPU:

    pip install 'transformers[torch]>=5.27'
    torchrun --nproc_per_node 4 examples/pretrain.py book.txt --workers 2

On 8 machines with 8 GPUs each, start on every machine:

    torchrun --nnodes 8 --nproc_per_node 8 --rdzv_backend c10d --rdzv_endpoint HOST:29500 \\
        examples/pretrain.py book.txt --workers 8 --layers 24 --width 2048 --length 2048

To go on after a stop, also with another number of workers or GPUs, add --resume.
"""

import argparse
import json
import math

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from transformers import LlamaConfig, LlamaForCausalLM

import decentral

parser = argparse.ArgumentParser(
    description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
)
parser.add_argument("text", help="a text file; its bytes are the tokens")
parser.add_argument("--workers", type=int, default=2, help="models that train side by side")
parser.add_argument(
    "--method",
    default="diloco",
    type=lambda text: json.loads(text) if text.startswith("{") else text,
    help="or, with options: "
    """'{"name": "streaming_diloco", "delay": 5, "wire": {"name": "int4"}}'""",
)
parser.add_argument("--topology", help="for gossip, such as ring")
parser.add_argument("--period", type=int, default=20, help="steps between global averages")
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--batch", type=int, default=8, help="samples of each process in a step")
parser.add_argument("--length", type=int, default=128, help="of a sample, in tokens")
parser.add_argument("--layers", type=int, default=2)
parser.add_argument("--width", type=int, default=64)
parser.add_argument("--lr", type=float, default=3e-3)
parser.add_argument("--out", default="pretrained", help="folder of the checkpoint")
parser.add_argument("--save-every", type=int, default=50)
parser.add_argument("--resume", action="store_true")
options = parser.parse_args()

device = "cuda" if torch.cuda.is_available() else "cpu"
dist.init_process_group("cpu:gloo,cuda:nccl" if device == "cuda" else "gloo")
rank, processes = dist.get_rank(), dist.get_world_size()
if device == "cuda":
    torch.cuda.set_device(rank % torch.cuda.device_count())
mesh = init_device_mesh(
    device, (options.workers, processes // options.workers), mesh_dim_names=("worker", "shard")
)

model = LlamaForCausalLM(
    LlamaConfig(
        vocab_size=256,
        hidden_size=options.width,
        intermediate_size=4 * options.width,
        num_hidden_layers=options.layers,
        num_attention_heads=max(1, options.width // 64),
        max_position_embeddings=options.length,
    )
).to(device)
for layer in model.model.layers:
    fully_shard(layer, mesh=mesh["shard"])
fully_shard(model, mesh=mesh["shard"])
optimizer = torch.optim.AdamW(model.parameters(), lr=options.lr)
optimizer = decentral.wrap(
    model, optimizer, options.method, options.topology, period=options.period
)
if options.resume:
    decentral.load(options.out, model, optimizer)

with open(options.text, "rb") as file:
    tokens = torch.frombuffer(bytearray(file.read()), dtype=torch.uint8)
train, held_out = tokens.tensor_split([int(0.9 * len(tokens))])


def loss_of(text: torch.Tensor, starts: torch.Tensor) -> torch.Tensor:
    samples = torch.stack([text[start : start + options.length] for start in starts]).long()
    return model(input_ids=samples.to(device), labels=samples.to(device)).loss


while optimizer.steps < options.steps:
    # Each process draws samples of its own, which follow from its rank and the step.
    draws = torch.Generator().manual_seed(processes * optimizer.steps + rank)
    starts = torch.randint(len(train) - options.length, (options.batch,), generator=draws)
    optimizer.zero_grad()
    loss = loss_of(train, starts)
    loss.backward()
    optimizer.step()
    if rank == 0 and optimizer.steps % 10 == 0:
        print(f"step {optimizer.steps}: loss {loss.item():.3f}", flush=True)
    if optimizer.steps % options.save_every == 0:
        decentral.save(options.out, model, optimizer)  # writes while training goes on

starts = torch.arange(0, len(held_out) - options.length, options.length)
with optimizer.averaged(), torch.no_grad():  # the mean of all workers' models
    losses = [loss_of(held_out, part).item() for part in starts[:64].split(options.batch)]
if rank == 0:
    print(f"perplexity {math.exp(sum(losses) / len(losses)):.2f} on held-out text")
dist.destroy_process_group()
