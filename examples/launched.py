"""Pretrain a Llama on workers that may be lost and replaced. Each shards its model by FSDP.

Three workers of two processes, on one machine without a GPU:

    pip install 'transformers[torch]>=5.27'
    decentral launch examples/launched.py:train --workers 3 --processes-per-worker 2 text=book.txt

Kill one of their processes, and watch what happens. The model is saved in the folder `save_to`.
On a Ray cluster, with 8 GPUs for each worker:

    decentral launch examples/launched.py:train --workers 8 --gpus-per-worker 8 --address auto \\
        text=/shared/book.txt width=2048 layers=24 length=2048
"""

import torch
from torch import Tensor
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset
from transformers import LlamaConfig, LlamaForCausalLM

import decentral


def llama(width: int, layers: int, length: int) -> LlamaForCausalLM:
    config = LlamaConfig(
        vocab_size=256,
        hidden_size=width,
        intermediate_size=4 * width,
        num_hidden_layers=layers,
        num_attention_heads=max(1, width // 64),
        max_position_embeddings=length,
    )
    return LlamaForCausalLM(config)


def train(
    worker,
    text: str,
    steps: int = 400,
    width: int = 64,
    layers: int = 2,
    length: int = 128,
    batch: int = 8,
    period: int = 20,
    lr: float = 3e-3,
    save_to: str = "llama",
):
    """Each process calls this. The bytes of the text are the tokens."""
    with open(text, "rb") as file:
        tokens = torch.frombuffer(bytearray(file.read()), dtype=torch.uint8)
    samples = TensorDataset(tokens[: len(tokens) // length * length].view(-1, length))

    model = llama(width, layers, length).to(worker.device)
    for layer in model.model.layers:
        fully_shard(layer)
    fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=lr)
    optimizer = decentral.wrap(model, optimizer, "diloco", period=period)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)

    loader = DataLoader(samples, batch_size=batch, shuffle=True)
    for _, (sample,) in worker.steps(loader, steps, schedule=schedule):
        ids: Tensor = sample.long().to(worker.device)
        loss = model(input_ids=ids, labels=ids).loss
        loss.backward()
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
        worker.log(loss=loss)

    optimizer.average()
    options = StateDictOptions(full_state_dict=True, cpu_offload=True)
    weights = get_model_state_dict(model, options=options)  # all processes send their shards
    if worker.is_first:
        whole = llama(width, layers, length)
        whole.load_state_dict(weights)
        whole.save_pretrained(save_to)
