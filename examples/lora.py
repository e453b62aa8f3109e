"""Fine-tune a pretrained language model with LoRA. The workers send and save only the adapters.

    pip install 'transformers[torch]>=5.27' peft
    torchrun --nproc_per_node 2 examples/lora.py book.txt

With --save-every 50 you can go on after a stop: add --resume. On several machines, see
"Launchers" in docs/wrapper.md.
"""

import argparse

import torch
import torch.distributed as dist
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

import decentral

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("text", help="a text file")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--period", type=int, default=20, help="steps between two averages")
parser.add_argument("--length", type=int, default=128, help="tokens in a sample")
parser.add_argument("--out", default="lora-out")
parser.add_argument("--save-every", type=int, help="all machines must see the folder --out")
parser.add_argument("--resume", action="store_true")
options = parser.parse_args()

dist.init_process_group("cpu:gloo,cuda:nccl" if torch.cuda.is_available() else "gloo")
worker, workers = dist.get_rank(), dist.get_world_size()
device, dtype = "cpu", torch.float32  # bfloat16 is slow on most processors
if torch.cuda.is_available():
    device, dtype = f"cuda:{worker % torch.cuda.device_count()}", torch.bfloat16

tokenizer = AutoTokenizer.from_pretrained(options.model)
with open(options.text) as file:
    tokens = tokenizer(file.read(), return_tensors="pt").input_ids[0]
samples = tokens[: len(tokens) // options.length * options.length].view(-1, options.length)
samples = samples.to(device)
held_out, train = samples[:16], samples[16:]

torch.manual_seed(worker)  # each worker draws other samples
model = AutoModelForCausalLM.from_pretrained(options.model, dtype=dtype).to(device)
model = get_peft_model(model, LoraConfig(r=8, target_modules="all-linear"))
adapters = [parameter for parameter in model.parameters() if parameter.requires_grad]
optimizer = torch.optim.AdamW(adapters, lr=3e-4)
optimizer = decentral.wrap(model, optimizer, "diloco", period=options.period)
if options.resume:
    decentral.load(f"{options.out}/checkpoint", model, optimizer)

while optimizer.steps < options.steps:
    batch = train[torch.randint(len(train), (8,))]
    optimizer.zero_grad()
    model(input_ids=batch, labels=batch).loss.backward()
    optimizer.step()
    if options.save_every and optimizer.steps % options.save_every == 0:
        decentral.save(f"{options.out}/checkpoint", model, optimizer, frozen=False)

with optimizer.averaged(), torch.no_grad():
    loss = model(input_ids=held_out, labels=held_out).loss
    if worker == 0:
        model.save_pretrained(options.out)  # the mean of all workers' adapters
        sent = optimizer.bytes_sent / 1e6
        print(f"held-out loss {loss:.3f} after {optimizer.steps} steps; sent {sent:.1f} MB")
