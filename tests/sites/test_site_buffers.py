"""The bucket holds the buffers of the common model, such as BatchNorm's statistics."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save
from torch import nn
from torch.distributed.fsdp import fully_shard

import decentral
from decentral.cli.tools.bucket_models import export, rollback
from tests.helpers.processes import run_on_ranks

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("site_folder")]


class Site:
    """A site whose running mean is the value of its last batch."""

    def __init__(self, buffers="average", period=2, url="run", shards=False, **over):
        self.model = nn.BatchNorm1d(2, momentum=1.0)
        self.model.register_buffer("mask", torch.tensor([0, -torch.inf]))
        if shards:
            fully_shard(self.model)
        own = torch.optim.SGD(self.model.parameters(), lr=0.1)
        over = decentral.Bucket(url, **{"delay": 0, "grace_s": 0} | over)
        self.optimizer = decentral.wrap(
            self.model, own, "local_sgd", period=period, over=over, buffers=buffers
        )

    def train(self, *values):
        for value in values:
            self.optimizer.zero_grad()
            self.model(torch.full((4, 2), float(value))).sum().backward()
            self.optimizer.step()
        return self

    @property
    def mean(self):
        return self.model.running_mean[0].item()


def exported(number=None):
    export("run", Path("model.safetensors"), number)
    return load_file("model.safetensors")


def two_sites(buffers):
    """Round 1 has three steps of a site with the mean 8, and one of a site with the mean 4."""
    first, second = (Site(buffers, period=3, quorum=2, delay=None) for _ in range(2))
    first.train(8, 8, 8)
    second.train(4).optimizer.close()
    first.optimizer.close()
    return first, second


def test_local_buffers_stay_at_their_sites(caplog):
    first, second = two_sites("local")
    assert [first.mean, second.mean] == [8, 4]
    assert not [*Path("run").rglob("buffers.safetensors")]
    assert "running_mean" not in exported()
    assert "lacks the buffers running_mean" in caplog.text


def test_export_has_the_weighted_mean_of_the_buffers(caplog):
    first, second = two_sites("average")
    late = Site(period=3)
    late.optimizer.close()
    assert [first.mean, second.mean, late.mean] == pytest.approx([7, 7, 7])
    late.model.load_state_dict(exported(), strict=True)
    assert (late.mean, late.model.num_batches_tracked) == (pytest.approx(7), 3)
    assert late.model.mask.tolist() == [0, -torch.inf]
    assert "lacks" not in caplog.text


@pytest.mark.parametrize(
    "content",
    [
        b"text",
        save({"running_mean": torch.ones(3)}),
        save({"running_mean": torch.ones(2, dtype=torch.int32)}),
        save({"running_mean": torch.full((2,), torch.nan), "weight": torch.zeros(2)}),
    ],
    ids=["damaged", "shape", "dtype", "not finite"],
)
def test_invalid_buffers_of_a_site_are_left_out(content):
    _, second = two_sites("average")
    for file in Path("run").glob("*/part-0/states/*/buffers.safetensors"):
        file.unlink()
    [file] = Path("run").glob(f"*/*/work/*/{second.optimizer.site.machine.id}/buffers.safetensors")
    file.write_bytes(content)
    assert exported()["running_mean"].tolist() == [8, 8]
    assert exported()["weight"].tolist() == [1, 1]


def test_old_buffers_are_deleted_and_saved_models_keep_theirs():
    Site(period=1).train(*range(1, 46)).optimizer.close()
    assert len([*Path("run").rglob("buffers.safetensors")]) < 25
    assert [exported(n)["running_mean"][0] for n in (0, 20, 43, None)] == [0, 20, 43, 45]
    rollback("run", 20)
    site = Site(period=1)
    site.optimizer.close()
    assert exported()["running_mean"][0] == site.mean == 20


def test_export_names_buffers_that_only_older_sites_have_trained(caplog):
    Site().train(1, 2).optimizer.close()
    for file in Path("run").glob("*/part-0/**/buffers.safetensors"):
        file.unlink()
    Site().optimizer.close()
    assert "running_mean" not in exported()
    assert "lacks the buffers running_mean" in caplog.text


def test_export_has_no_buffers_from_before_the_last_steps():
    Site(period=1).train(1, 2).optimizer.close()
    Site("local", period=1).train(3).optimizer.close()
    assert "running_mean" not in exported()


def means_in_a_site(rank, url):
    site = Site(url=url, shards=True).train(1, 2 + rank, 5 + rank)
    with site.optimizer.averaged():
        common = site.mean
    own = site.mean
    site.optimizer.close()
    return common, own, site.mean


def test_each_process_of_a_site_gets_the_common_buffers(tmp_path):
    assert run_on_ranks(2, means_in_a_site, str(tmp_path / "run")) == [(2, 5, 5), (2, 6, 5)]
