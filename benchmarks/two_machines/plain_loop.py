"""A plain loop with DDP. It knows nothing of decentral."""

import itertools
import time

import common
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

options = common.options()
dist.init_process_group("gloo")
train, held_out = common.samples(options.text)
loader = DataLoader(train, common.BATCH, sampler=DistributedSampler(train))

began = time.perf_counter()
model = DistributedDataParallel(common.GPT(options.width))
optimizer = torch.optim.AdamW(model.parameters(), common.LR)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda s: common.rate(s, options.steps))
for batch in itertools.islice(itertools.cycle(loader), options.steps):
    optimizer.zero_grad()
    model(batch).backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    scheduler.step()
seconds = common.seconds_since(began)

with torch.no_grad():
    common.report(seconds, model(held_out).item())
