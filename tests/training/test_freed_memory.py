"""A simulation reuses the memory of large temporary tensors, but only while it runs."""

import json
import platform
import subprocess
import sys
from unittest.mock import Mock

import pytest

from decentral.training import freed_memory

SCRIPT = """
import json, resource, psutil, torch, decentral

def faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    torch.ones(2**24)  # 64 MiB
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

def size():
    return psutil.Process().memory_info().rss

during, before = [], faults()
config = {"workers": 2, "steps": 12, "engine": "sim", "task": "digits", "record": {"every": 1}}
config |= {"optimizer": {"name": "sgd", "lr": 0.1}, "algorithm": {"name": "parallel_sgd"}}
decentral.run(config, callbacks=[lambda progress: during.append(faults())])
start = size()
torch.ones(2**28)
print(json.dumps([before, min(during), size() - start]))
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="another allocator")
@pytest.mark.slow
def test_a_simulation_keeps_large_blocks_and_the_script_returns_them_again():
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, check=True)
    before, during, growth = json.loads(done.stdout)
    assert during < before / 10
    assert growth < 2**26


@pytest.fixture
def mallopt(monkeypatch):
    library = Mock()
    monkeypatch.setattr(freed_memory, "ctypes", Mock(CDLL=lambda name: library))
    monkeypatch.setattr(freed_memory, "sys", Mock(platform="linux"))
    return library.mallopt


def test_each_option_is_restored_also_after_an_error(mallopt):
    with pytest.raises(ZeroDivisionError), freed_memory.reusing_freed_memory(1):
        _ = 1 / 0
    assert dict(call.args for call in mallopt.call_args_list) == freed_memory.DEFAULTS


def test_models_that_nearly_fill_the_memory_keep_the_default_allocator(mallopt):
    with freed_memory.reusing_freed_memory(freed_memory.allowed_memory() // 4):
        assert not mallopt.called


def test_the_settings_of_a_user_stay(mallopt, monkeypatch):
    monkeypatch.setenv("MALLOC_TRIM_THRESHOLD_", "0")
    with freed_memory.reusing_freed_memory(1):
        assert not mallopt.called
