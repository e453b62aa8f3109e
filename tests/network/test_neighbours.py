"""The links that NCCL connects in advance. test_gpu_workers.py connects them."""

import numpy as np
import pytest
from scipy.sparse import csr_array

from decentral.network.rendezvous import neighbours


@pytest.mark.parametrize(("limit", "shifts"), [(32, [1, 2, 4]), (2, [1, 2])])
def test_both_ends_agree_on_the_links_of_a_directed_sequence(monkeypatch, limit, shifts):
    monkeypatch.setattr(neighbours, "MAX_MEAN_NEIGHBOURS", limit)
    matrices = [csr_array(np.eye(7) + np.roll(np.eye(7), shift, 0)) / 2 for shift in (1, 2, 4)]
    for rank in range(7):
        links = neighbours.first_links(matrices, rank)
        assert links.targets == sorted((rank + shift) % 7 for shift in shifts)
        assert links.sources == sorted((rank - shift) % 7 for shift in shifts)
