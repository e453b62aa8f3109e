"""The GPT in a plain loop with DDP."""

import contextlib
import itertools
import time

import common
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import decentral

options = common.options()
dist.init_process_group("gloo")
train, held_out = common.samples(options.text)
sampler = DistributedSampler(train, shuffle=False)
batches = itertools.cycle(DataLoader(train, common.BATCH, sampler=sampler))
model = gpt = common.GPT(options.width)
optimizer = torch.optim.AdamW(gpt.parameters(), options.lr)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda s: common.rate(s, options.steps))

dist.barrier()
began = time.perf_counter()
if dist.get_world_size() > 1:
    model = DistributedDataParallel(gpt, bucket_cap_mb=options.bucket_mb)
    common.add_torch_hook(model, options)
if options.bits:
    decentral.compress_gradients(model, bits=options.bits)
if method := common.local_method(options):
    optimizer = decentral.wrap(model, optimizer, **method)
dist.barrier()
setup_s, began = time.perf_counter() - began, time.perf_counter()
for _ in range(options.steps):
    optimizer.zero_grad()
    for remaining in reversed(range(options.accumulate)):
        with model.no_sync() if remaining else contextlib.nullcontext():
            (model(next(batches)) / options.accumulate).backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    scheduler.step()
if method:
    optimizer.average()
seconds = time.perf_counter() - began

with torch.no_grad():
    common.report(setup_s, seconds, gpt(held_out).item())
