"""Fixtures and settings that all tests share."""

import compileall
import gc
import logging
import os
import re
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from itertools import chain
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import yaml

import decentral
from decentral.utils.messages import Receiver, sent_to
from tests.helpers import processes
from tests.helpers.offline_ray import offline_environment
from tests.helpers.sharing import CPUS, SharedCluster

# Imports and the collection of tests create hundreds of thousands of objects, all of which stay.
# Looking for garbage among them would take seconds.
gc.disable()

# Plugins of hypothesis import libraries that no test uses.
os.environ["HYPOTHESIS_NO_PLUGINS"] = "1"

# Some environments set PYTHONDONTWRITEBYTECODE. Then pytest would compile all tests again at every
# start, and each process that a test starts all of decentral: that takes seconds.
sys.dont_write_bytecode = False
compileall.compile_dir(Path(decentral.__file__).parent, quiet=2)

# By default Ray gives its workers a niceness of 15. Then tests wait for all else on the machine.
os.environ.setdefault("RAY_worker_niceness", str(os.nice(0)))

# pandas imports pyarrow, whose thread would keep the fork server of preloaded.py from forking.
os.environ["JE_ARROW_MALLOC_CONF"] = "background_thread:false"

# A test that names an S3 bucket by mistake must reach neither AWS nor a developer's account.
os.environ |= {
    "AWS_ENDPOINT_URL": "http://127.0.0.1:9",
    "AWS_ACCESS_KEY_ID": "none",
    "AWS_SECRET_ACCESS_KEY": "none",
    "AWS_EC2_METADATA_DISABLED": "true",
}

# Libraries must not report their use.
os.environ |= {
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_UPDATE_DOWNLOAD_COUNTS": "0",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "SE_AVOID_STATS": "true",
    "WANDB_ERROR_REPORTING": "false",
}

# Background jobs of a shell ignore Ctrl-C, and their child processes inherit that. Tests send it.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
# The same holds for SIGHUP under nohup.
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)

# Threads do not help small tensors, and slow them down on busy cores.
torch.set_num_threads(1)

SHARED_CLUSTER = SharedCluster()


def pytest_configure(config):
    home = Path(tempfile.mkdtemp(prefix="home-"))
    config.add_cleanup(lambda: shutil.rmtree(home, ignore_errors=True))
    os.environ |= offline_environment(home)


def mark_nightly_cases(items, config):
    """Apply `nightly_except(*ids)`: all cases of a test are nightly, except those with the ids."""
    wanted = set()
    for item in items:
        if kept := item.get_closest_marker("nightly_except"):
            wanted |= {f"{item.originalname}[{case}]" for case in kept.args}
            if item.callspec.id not in kept.args:
                item.add_marker(pytest.mark.nightly)
    selects_cases = config.getoption("lf", False) or any("[" in each for each in config.args)
    if (unknown := wanted - {item.name for item in items}) and not selects_cases:
        raise pytest.UsageError(f"nightly_except names unknown cases: {sorted(unknown)}")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items, config):
    """Group and sort the tests for `pytest -n 2`.

    The tests of a module run in one process, and so do all tests that share a Ray cluster, and all
    modules that share the processes of `run_on_ranks`. These two groups come first, so that what
    they share starts once, and then the longest modules. Tests that must run without the cluster
    come last. pytest-xdist reads the groups in a later hook.
    """
    mark_nightly_cases(items, config)
    groups = {}
    for item in items:
        needs = item.fixturenames
        is_long = item.get_closest_marker("system") or item.get_closest_marker("nightly")
        if is_long or "shared_cluster" in needs:
            item.add_marker(pytest.mark.slow)
        # A case with the id "ray" may request the cluster while it runs.
        is_on_ray = "request" in needs and re.search(r"[\[-]ray[\]-]", item.name)
        shares = ("shared_cluster" in needs or is_on_ray) and "alone" not in needs
        if own := item.get_closest_marker("xdist_group"):
            groups[item] = own.args[0]
            continue
        of_module = "ranks" if hasattr(item.module, "run_on_ranks") else item.path.stem
        groups[item] = "cluster" if shares else of_module
        item.add_marker(pytest.mark.xdist_group(groups[item]))
    first = ["cluster", "ranks", "test_main_job", "test_launch", "test_laws"]
    order = {group: place for place, group in enumerate(first)}

    def place(item):
        needs = item.fixturenames  # `launch` ends the workers that other tests of the cluster share
        return "alone" in needs, order.get(groups[item], len(first)), "launch" in needs

    items.sort(key=place)


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item, nextitem):
    """End the shared cluster after its last test. Even when idle, it takes a tenth of a core."""
    if nextitem is not None:
        group, following = (
            each.get_closest_marker("xdist_group").args[0] for each in (item, nextitem)
        )
        if group == "cluster" and following != "cluster":
            SHARED_CLUSTER.down()


def pytest_ignore_collect(collection_path, config):
    """Do not import a module whose tests are all left out. Imports take seconds."""
    marks = {
        "not slow": "slow|system|nightly",
        "smoke or not slow": "slow|system|nightly",
        "slow and not smoke and not nightly": "nightly",
        "not system and not nightly": "system|nightly",
        "system and not nightly": "nightly",
    }
    left_out = marks.get(config.option.markexpr)
    if left_out is None or collection_path.suffix != ".py":
        return None
    marked = rf"^pytestmark = \[?\s*pytest\.mark\.({left_out})\b"
    source = collection_path.read_text()
    if config.option.markexpr.startswith("smoke") and "pytest.mark.smoke" in source:
        return None
    return re.search(marked, source, re.MULTILINE) is not None or None


def pytest_addoption(parser):
    parser.addoption("--slowest", type=int, default=0, metavar="N", help="show the N slowest files")


def pytest_terminal_summary(terminalreporter, config):
    """Show the files and the xdist groups whose tests took longest, with setup and teardown."""
    files, groups = Counter(), Counter()
    for report in chain.from_iterable(terminalreporter.stats.values()):
        if isinstance(report, pytest.TestReport):
            files[report.fspath] += report.duration
            if group := re.search(r"@(\w+)$", report.nodeid):
                groups[group[1]] += report.duration
    count = config.option.slowest
    for title, totals, shown in ("files", files, count), ("groups", groups, min(count, 3)):
        if shown and totals:
            terminalreporter.section(f"slowest {title}, of {totals.total():.0f} s in all")
            for name, seconds in totals.most_common(shown):
                terminalreporter.line(f"{seconds:6.0f} s  {name}")


def pytest_collection_finish(session):
    # Otherwise each new process of `run_on_ranks` would import the trainers again, for seconds.
    if sum(item.path.parent.name == "trainers" for item in session.items) > 10:
        processes.IMPORTED += ["transformers.trainer", "lightning.pytorch"]
    gc.freeze()  # these objects stay, so no collection needs to look at them
    gc.enable()
    # pytest adds a handler to each logger that does not propagate, for every test. torch has dozens
    # of them, and this takes seconds.
    for name, logger in logging.root.manager.loggerDict.items():
        if name.startswith("torch") and isinstance(logger, logging.Logger):
            logger.propagate = True


@pytest.fixture(scope="session")
def shared_cluster():
    yield SHARED_CLUSTER
    SHARED_CLUSTER.down()


@pytest.fixture
def cluster(shared_cluster):
    """A Ray cluster that tests share. A run on Ray joins it."""
    return shared_cluster.up()


@pytest.fixture(scope="module")
def alone(shared_cluster):
    """This process has left the shared cluster. A test may start its own."""
    shared_cluster.down()


@pytest.fixture(scope="module")
def gpu_process():
    """The tests of a module share the process of `run_on_gpu`, which ends after them."""
    from tests.helpers.pretended_gpu import end_processes  # here, because its imports take time

    yield
    end_processes()


@pytest.fixture
def quick():
    """The config of a small run in float64 that uses every part. Tests override keys of it."""
    return {
        "name": "quick",
        "workers": 4,
        "steps": 24,
        "engine": "sim",
        "dtype": "float64",
        "task": {
            "name": "digits",
            "batch_size": 8,
            "model": {"name": "mlp", "hidden": [8]},
            "partition": {"kind": "dirichlet", "alpha": 0.3},
        },
        "optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0.9},
        "algorithm": {"name": "gossip_pga", "period": 4},
        "topology": {"name": "ring"},
        "network": {"latency_ms": 0.1, "bandwidth_gbps": 10, "compute_ms": 2},
        "record": {"every": 3, "evaluate_every": 12},
    }


@pytest.fixture
def caplog(caplog, monkeypatch):
    """pytest's `caplog`, which also gets the warnings that a run or a command shows by itself.

    It also gets the simulator's line about a slower fallback, so an empty log rules that out.
    """
    warn, once = Receiver.warn, Receiver.once

    def log_fallback(receiver, text, is_warning=True):
        if "one by one" in text and not is_warning:
            logging.getLogger("decentral").warning(text)
        else:
            once(receiver, text, is_warning)

    def warn_and_log(receiver, text):
        logged = len(caplog.records)
        warn(receiver, text)
        if len(caplog.records) == logged:
            logging.getLogger("decentral").warning(text)

    monkeypatch.setattr(Receiver, "warn", warn_and_log)
    monkeypatch.setattr(Receiver, "once", log_fallback)
    return caplog


@pytest.fixture
def said():
    """The messages of code that a test calls directly. A run sends its own to its watcher."""
    with sent_to((lines := []).append):
        yield lines


@pytest.fixture
def write_module(tmp_path, monkeypatch):
    """Writes a Python module into the working directory. Workers on Ray can import it too."""

    def write(name, source):
        (tmp_path / f"{name}.py").write_text(source)
        monkeypatch.chdir(tmp_path)
        monkeypatch.syspath_prepend(str(tmp_path))

    return write


@pytest.fixture
def small():
    """The config of a run on quadratics, which takes milliseconds. Tests override keys of it."""
    from tests.helpers.runs import small_config  # here, because its imports take time

    return small_config()


@pytest.fixture(scope="session")
def crashed_run(tmp_path_factory):
    """A small run that crashed after step 14, with checkpoints of steps 5 and 10."""
    from tests.helpers.runs import crash, small_config

    folder = tmp_path_factory.mktemp("crashed") / "run"
    crash(small_config(), folder, 14)
    return folder


@pytest.fixture
def crashed(crashed_run, tmp_path):
    """A copy of this run, which a test may change."""
    return shutil.copytree(crashed_run, tmp_path / "crashed")


@pytest.fixture
def place(tmp_path, monkeypatch, quick):
    """A working directory with a config, good.yaml."""
    (tmp_path / "good.yaml").write_text(yaml.safe_dump(quick))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("COLUMNS", "100")
    return tmp_path


@pytest.fixture
def runner(monkeypatch):
    """Sweeps run their points in this process, because a new one takes seconds to import torch."""
    from tests.helpers.in_process import InProcess  # here, because its imports take time

    made = InProcess()
    monkeypatch.setattr("decentral.analysis.sweeps.driver._runner", lambda sweep: made)
    return made


@pytest.fixture
def launch(cluster):
    """`decentral.launch`, once the workers of the test before have given their CPUs back."""
    import ray

    end = time.monotonic() + 60
    while ray.available_resources().get("CPU", 0) < CPUS and time.monotonic() < end:
        time.sleep(0.05)
    return decentral.launch


@pytest.fixture
def group_of_one():
    """A default process group of this process alone."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.fixture
def site_folder(tmp_path, monkeypatch):
    """Work in an empty folder, and destroy the process group that `wrap` opens for a site."""
    monkeypatch.chdir(tmp_path)
    yield
    if dist.is_initialized():
        dist.destroy_process_group()
