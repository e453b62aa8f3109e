"""After an NCCL collective, `Transport.confirm` verifies that all workers have finished it."""

import math
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from queue import SimpleQueue
from types import SimpleNamespace

import numpy as np
import pytest
import torch.distributed as dist

from decentral.network.agreement import default_store
from decentral.network.tcp.groups import group_of_one, open_groups
from decentral.network.timeout import FixedTimeout
from decentral.network.transport import Transport, TransportError
from tests.helpers.processes import run_on_ranks


class Member:
    """A process group whose messages carry whom the sender has heard from, and over which hops."""

    def __init__(self, rank, n, mail):
        self.rank, self.size, self.mail = lambda: rank, lambda: n, mail
        self.heard_from, self.hops = {rank}, 0

    def send(self, tensors, peer, tag):
        self.mail[self.rank(), peer].put(({*self.heard_from}, self.hops + 1))
        return SimpleNamespace(wait=lambda timeout: None)

    def recv(self, tensors, peer, tag):
        def wait(timeout):
            heard_from, hops = self.mail[peer, self.rank()].get(timeout=20)
            self.heard_from |= heard_from
            self.hops = max(self.hops, hops)

        return SimpleNamespace(wait=wait)


@pytest.mark.parametrize("n", [1, 2, 3, 5, 7, 8, 9, 64])
def test_each_worker_hears_from_all_others_within_log_n_hops(n):
    mail = {(i, j): SimpleQueue() for i in range(n) for j in range(n)}
    members = [Member(rank, n, mail) for rank in range(n)]
    with ThreadPoolExecutor(n) as threads:
        list(threads.map(Transport(group_of_one(), backend="gloo").confirm, members))
    assert all(member.heard_from == {*range(n)} for member in members)
    assert {member.hops for member in members} == {math.ceil(math.log2(n))}
    assert all(box.empty() for box in mail.values())


def confirmed(rank):
    """Confirm in all and in a subgroup, and then once more while worker 2 fails instead."""
    store = dist.PrefixStore("confirmed", default_store())
    groups = [np.arange(1), np.arange(1, 4)]
    everyone, subgroup = open_groups(store, rank, 4, groups, timedelta(seconds=20))
    transport = Transport(everyone, timeout=FixedTimeout(20), backend="gloo")
    for group in everyone, subgroup, everyone:
        transport.confirm(group)
    dist.barrier()
    transport.timeout = FixedTimeout(0.2)
    if rank != 2:
        with pytest.raises(TransportError):
            transport.confirm(everyone)
    dist.barrier()


@pytest.mark.slow
def test_no_worker_passes_unless_all_have_confirmed():
    run_on_ranks(4, confirmed)
