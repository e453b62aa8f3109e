"""With `overlap`, a real worker corrects its model in blocks, to the same bits as in one piece."""

import math

import pytest
import torch

from decentral import topology
from decentral.core.averaging.models import Models
from decentral.core.mixing import Mixing
from decentral.network.averaging.models import MAX_WHOLE_BYTES, ExactGossip
from decentral.network.peer import PeerComm
from tests.helpers.processes import run_on_ranks

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("ranks")]

WORKERS, SIZE = 3, MAX_WHOLE_BYTES // 2 + 7  # blocks in each dtype, and a shorter last block


def equals_the_whole_correction(rank, dtype, has_nan):
    comm = PeerComm(Mixing(topology.build(WORKERS, "path"), masks_non_finite=True))
    sent, x = torch.randn(2, SIZE, generator=torch.Generator().manual_seed(rank)).to(dtype)
    if has_nan and rank == 0:
        sent[-1] = math.nan
    average = comm.mix(sent, 0)
    expected = average if sent.isnan().any() else x.to(average.dtype) - sent + average

    models = Models(x, x[:0], {}, torch.tensor(False), (x.shape,), None, comm, 1, None, None, None)
    gossip = ExactGossip()
    gossip.apply(models, sent, gossip.exchange(models, [sent]).run(1))
    return torch.equal(x, expected.to(dtype))


@pytest.mark.parametrize("has_nan", [False, True], ids=["finite", "nan"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16], ids=str)
def test_blocks_give_the_same_bits_as_the_whole_model(dtype, has_nan):
    assert all(run_on_ranks(WORKERS, equals_the_whole_correction, dtype, has_nan))
