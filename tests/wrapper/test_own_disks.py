"""`decentral.save` and `load` on machines that do not share a folder."""

import shutil
from contextlib import suppress
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import decentral
from decentral.training.model.flat_model import local
from decentral.wrapper.saving.folder import NotWrittenError, Unfinished
from tests.helpers.processes import run_on_ranks, working_in

pytestmark = pytest.mark.slow


class Run:
    """DiLoCo on a model with a frozen layer, with random batches."""

    def __init__(self, seed=0, mesh=None):
        torch.manual_seed(seed)
        self.model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2)).double()
        self.model[0].requires_grad_(False)
        if mesh is not None:
            fully_shard(self.model, mesh=mesh)
        optimizer = torch.optim.AdamW(self.model[2].parameters(), lr=0.1)
        self.optimizer = decentral.wrap(self.model, optimizer, "diloco", period=4)
        torch.manual_seed(10 * seed + dist.get_rank())

    def to(self, steps):
        while self.optimizer.steps < steps:
            self.optimizer.zero_grad()
            self.model(torch.randn(5, 3).double()).square().mean().backward()
            self.optimizer.step()
        return self

    def save(self, disk, name="last"):
        with working_in(disk):
            decentral.save(name, self.model, self.optimizer).result()
        dist.barrier()
        return self

    def load(self, disk, name="last", **options):
        with working_in(disk):
            decentral.load(name, self.model, self.optimizer, **options)
        dist.barrier()
        return self

    @property
    def weights(self):
        return [x for p in self.model.parameters() for x in local(p).flatten().tolist()]


def workers_on(disk):
    return sorted(part.name for part in disk.glob("last/parts-*/worker-*"))


def with_other_ranks(rank, folder):
    """Workers 0 and 1 share a machine. Then it has rank 2, and the other machine two ranks."""
    before, after = folder / "aab"[rank], folder / "bba"[rank]
    assert Run().load(before, missing_ok=True).optimizer.steps == 0
    whole = Run().to(2).save(before).to(6).save(before).to(9).weights
    assert Run(1).load(before).to(9).weights == whole
    assert workers_on(folder / "a") == ["worker-0", "worker-1"]
    assert workers_on(folder / "b") == ["worker-2"], "nothing had to be sent"
    assert len([*before.glob("last/*")]) == 2, "checkpoint.json and one folder"
    dist.barrier()
    with mock.patch("decentral.wrapper.saving.disks.PIECE_BYTES", 1000):
        assert Run(1).load(after).to(9).weights == whole


def test_machines_resume_exactly_also_with_other_ranks(tmp_path):
    run_on_ranks(3, with_other_ranks, tmp_path)


def sharded_over_machines(rank, folder):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("worker", "shard"))["shard"]
    whole = Run(0, mesh).to(6).save(folder / "abbc"[rank]).to(9).weights
    assert Run(1, mesh).load(folder / "cabb"[rank]).to(9).weights == whole


def test_a_worker_may_be_on_several_machines(tmp_path):
    run_on_ranks(4, sharded_over_machines, tmp_path)


def interrupted(rank, folder):
    disk, run = folder / str(rank), Run().to(2)
    run.save(disk)
    # Machine 1 cannot write its part, so machine 0 must keep the older checkpoint too.
    full = mock.patch("decentral.wrapper.checkpoint.save_file", side_effect=OSError("disk full"))
    run.to(3)
    if rank:
        full.start()
    with pytest.raises(NotWrittenError, match=["another worker", "disk full"][rank]):
        run.save(disk)
    mock.patch.stopall()
    with pytest.raises(NotWrittenError):  # the next save says it again
        run.save(disk)
    dist.barrier()
    assert Run(1).load(disk).optimizer.steps == 2
    # Machine 0 ends when all have written, before it names the new checkpoint.
    run, wait = Run().to(6), Unfinished._wait_for_keepers

    def wait_and_keep(self, store):
        wait(self, store)
        shutil.copytree(disk, folder / f"killed-{rank}")

    with mock.patch.object(Unfinished, "_wait_for_keepers", wait_and_keep):
        whole = run.save(disk).to(9).weights
    assert Run(1).load(folder / "killed-0" if rank == 0 else disk).to(9).weights == whole
    assert Run(1).load(folder / f"killed-{rank}").optimizer.steps == 2
    # Machine 0 cannot name it, after machine 1 has removed its part of the older one.
    run = Run().to(7)
    with suppress(NotWrittenError), working_in(disk):
        if rank == 0:
            mock.patch(
                "decentral.wrapper.saving.folder.write_metadata", side_effect=OSError
            ).start()
        decentral.save("last", run.model, run.optimizer).result()
    mock.patch.stopall()
    assert Run(1).load(disk).to(9).weights == whole
    if rank == 0:
        with pytest.raises(NotWrittenError):
            run.save(disk)


def test_an_interrupted_save_leaves_a_checkpoint_that_all_machines_have(tmp_path):
    run_on_ranks(2, interrupted, tmp_path)


def with_a_new_machine(rank, folder):
    disk = folder / str(rank)
    saved = Run().to(6).save(disk).weights
    with mock.patch("decentral.wrapper.checkpoint.warn") as warn:
        resumed = Run(1).load(disk if rank else folder / "new", missing_ok=True)
    assert warn.call_args[0][1] == [0]
    assert resumed.optimizer.steps == 6
    return saved, resumed.weights


def test_a_machine_with_an_empty_disk_starts_from_the_mean_of_the_others(tmp_path):
    saved, resumed = torch.tensor(run_on_ranks(3, with_a_new_machine, tmp_path)).unbind(1)
    assert torch.equal(resumed[1:], saved[1:])
    torch.testing.assert_close(resumed[0], saved[1:].mean(0))


def with_different_checkpoints(rank, folder):
    disk = folder / str(rank)
    run = Run().to(2).save(disk, "step-2").to(4).save(disk, "step-4")
    with pytest.raises(decentral.UserError, match=r"rank 0 has one of step 4, .* of step 2"):
        run.load(disk, ["step-4", "step-2"][rank])
    with pytest.raises(decentral.UserError, match="there is no checkpoint at step-6"):
        run.load(disk, "step-6")
    with pytest.raises(decentral.UserError, match=r"calls load\(\)"):
        run.load(disk, "step-4") if rank else run.to(8)


def test_machines_that_do_not_load_the_same_are_told(tmp_path):
    run_on_ranks(2, with_different_checkpoints, tmp_path)
