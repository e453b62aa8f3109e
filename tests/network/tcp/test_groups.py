"""Process groups outside of torch's registry. test_pretended_gpu.py uses them with NCCL."""

import threading

from decentral.network.tcp.groups import _started, abort_groups, is_aborted


class BusyGroup:
    """A group whose abort waits for the kernels of all groups, which only their own aborts end."""

    def __init__(self, kernels):
        self._kernels = kernels
        self.has_ended = False

    def abort(self):
        self._kernels.wait(timeout=30)
        self.has_ended = True


def test_groups_whose_aborts_wait_for_each_other_are_all_aborted():
    kernels = threading.Barrier(2)
    groups = [BusyGroup(kernels), BusyGroup(kernels)]
    _started.update(groups)
    remaining = groups.copy()
    abort_groups(remaining)
    assert remaining == []
    assert all(group.has_ended and is_aborted(group) for group in groups)
