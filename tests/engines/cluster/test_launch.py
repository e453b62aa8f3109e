"""The files in launch/ start clusters.

The tests run the steps of its README on hosts in network namespaces, and its SLURM script with
SLURM. They check each file against the schema of the program that reads it.
"""

import contextlib
import itertools
import json
import os
import re
import secrets
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path

import jsonschema
import pandas
import pytest
import yaml
from ray._private import ray_constants

import decentral
from decentral.config.reading import dump, load
from decentral.config.schema import RecordConfig
from tests.helpers import hosts, runs
from tests.helpers.command_line import call
from tests.helpers.launch_steps import (
    HERE,
    LAUNCH,
    README,
    ROOT,
    TOKEN,
    Machines,
    block,
    machines,
    shell_blocks,
    start_by_hand,
)
from tests.helpers.runs import assert_same_records, crash, rows_of, summary_of

NO_HOSTS = hosts.why_not()
on_hosts = pytest.mark.skipif(NO_HOSTS is not None, reason=str(NO_HOSTS))


def program(name: str) -> str | None:
    """The path of a program, from Python's folder, from PATH, or as .ci/programs installs it."""
    folders = [HERE, os.environ["PATH"], str(ROOT / "build" / name / "bin")]
    return shutil.which(name, path=os.pathsep.join(folders))


def tool(name: str) -> str:
    """The path of a program; skips the test where it is not installed."""
    path = program(name)
    if path is None:
        pytest.skip(f"{name} is not installed")
    return path


def check_records(folder: Path, config: decentral.config.schema.Config) -> None:
    """The run in `folder` is done, and has the simulator's records."""
    simulated = decentral.run(config.model_dump(exclude_none=True), engine="sim").metrics
    assert_same_records(pandas.DataFrame(rows_of(folder)), simulated)
    assert summary_of(folder)["status"] == "done"


@pytest.fixture
def config(quick):
    """A run of three workers on a path."""
    return load(quick, {"engine": "ray", "workers": 3, "topology": {"name": "path"}})


# By hand, and `ray job submit`

# After how long a node that does not answer is dead to Ray: 16 s and not 65.
SOON_DEAD = """
export RAY_health_check_period_ms=1000 RAY_health_check_timeout_ms=3000
export RAY_health_check_failure_threshold=4
"""


@pytest.fixture(scope="module")
def by_hand():
    """Three machines with a Ray cluster that the README's steps have started.

    The last machine is behind a router, and each host name resolves to a loopback address. Each
    machine has room for one worker.
    """
    if NO_HOSTS is not None:
        pytest.skip(NO_HOSTS)
    with machines(3, routed=[2]) as made:
        start_by_hand(made, cpus=1, head_settings=SOON_DEAD)
        yield made


@pytest.mark.system
@pytest.mark.timeout(900)
@pytest.mark.nightly
def test_the_readmes_steps_start_a_cluster_that_takes_a_run(config, by_hand):
    made = by_hand
    changes = {"topology.name": "one_peer_exponential"}
    config = load(config.model_dump(exclude_none=True), changes)
    (made.shared / "config.yaml").write_text(dump(config))
    printed = made.run(0, TOKEN + block("By hand", "doctor").strip() + " --seconds 1")
    assert "all is well" in printed
    assert printed.count("resolves to 127.0.1.1") == 3
    command = block("By hand", "decentral run").replace("runs/", f"{made.shared}/runs/")
    command = command.replace("quickstart", f"{made.shared}/config.yaml")
    printed = made.run(0, TOKEN + command)
    assert "3 workers on 3 nodes of the Ray cluster" in printed
    check_records(made.shared / "runs/first", config)


@pytest.mark.system
@pytest.mark.timeout(900)
@pytest.mark.nightly
@pytest.mark.skipif(not find_spec("aiohttp_cors"), reason="ray job submit needs decentral[cluster]")
def test_the_readmes_job_runs_and_strangers_are_refused(config, by_hand):
    made = by_hand
    (made.shared / "config.yaml").write_text(dump(config))
    here = f"cp {made.shared}/config.yaml .\n{TOKEN}"
    submit = block("Run", "job submit")
    address, submitted = submit.split("\n", 1)
    submitted = submitted.replace("/shared/runs/first", f"{made.shared}/runs/job")
    submitted = submitted.replace("quickstart", "config.yaml")
    folder = f"mkdir {made.shared}/project\ncd {made.shared}/project\n"
    printed = made.run(0, f"{folder}{here}{address}\n{submitted}")
    assert "3 workers on 3 nodes of the Ray cluster" in printed
    check_records(made.shared / "runs/job", config)

    followed = made.run(0, f"{TOKEN}{address}\n{block('Run', 'logs')}")
    assert "Job 'first' succeeded" in followed
    assert f"step {config.steps}/{config.steps}" in followed

    stranger = f"{address}\nHOME=/nowhere\n"
    with pytest.raises(subprocess.CalledProcessError) as refused:
        made.run(0, f"{stranger}ray job list")
    assert "authentication" in refused.value.stderr  # each version of Ray has its own words
    with pytest.raises(subprocess.CalledProcessError) as refused:
        made.run(0, f"{stranger}export RAY_AUTH_MODE=token RAY_AUTH_TOKEN=wrong\nray job list")
    assert "Invalid authentication token" in refused.value.stderr


def diagnosis(made: Machines, timeout_s: int = 120) -> dict:
    """The doctor's findings on the first machine. Something must be wrong."""
    doctor = f"decentral doctor --address auto --seconds 1 --timeout {timeout_s} --json"
    told = json.loads(made.run(0, f"{TOKEN}{doctor} || test $? = 1"))
    assert not told["well"]
    told["wrong"] = [finding for finding in told["findings"] if finding["wrong"]]
    return told


@pytest.mark.system
@pytest.mark.timeout(900)
@pytest.mark.nightly
def test_the_doctor_names_two_hosts_whose_packets_are_dropped(by_hand):
    a, b = by_hand.hosts.addresses[1:3]
    by_hand.hosts.part(1, 2)
    try:
        told = diagnosis(by_hand)
    finally:
        by_hand.hosts.reconnect(1, 2)
    assert [finding["where"] for finding in told["wrong"]] == [f"{a} and {b}"]
    (finding,) = told["wrong"]
    assert finding["what"] == "cannot connect to each other: timed out"
    assert "firewalls" in finding["remedy"]
    pairs = {frozenset(link["nodes"]) for link in told["links"]}
    assert pairs == set(map(frozenset, itertools.combinations(by_hand.hosts.addresses, 2))) - {
        frozenset((a, b))
    }


@pytest.mark.system
@pytest.mark.timeout(900)
@pytest.mark.parametrize("evaluate_every", [None, 3], ids=["in training", "in an evaluation"])
@pytest.mark.nightly
def test_a_run_continues_without_a_link_that_fails_in_one_direction(
    config, by_hand, tmp_path, evaluate_every
):
    made = by_hand
    record = RecordConfig(every=3, evaluate_every=evaluate_every)
    changes = {"steps": 1_000_000, "on_worker_failure": "shrink", "record": record}
    (made.shared / "config.yaml").write_text(dump(config.model_copy(update=changes)))
    metrics, over = tmp_path / "run/metrics.jsonl", tmp_path / "over"
    script = f"""{TOKEN}decentral run {made.shared}/config.yaml ray.address=auto \\
        --out {metrics.parent} 2>&1 &
        until [ -e {over} ]; do sleep 0.2; kill -0 $!; done
        kill $!
        wait $! || true
        """

    def workers():
        """The number of workers in the last record."""
        lines = metrics.read_text().splitlines() if metrics.exists() else []
        return json.loads(lines[-1])["workers"] if lines else 0

    def until(*counts):
        while workers() not in counts and not running.done():
            time.sleep(0.1)

    with ThreadPoolExecutor() as pool:
        running = pool.submit(made.run, 0, script)
        until(3)
        made.hosts.part(1, 2)
        try:
            until(1, 2)
        finally:
            made.hosts.reconnect(1, 2)
            over.touch()
        printed = " ".join(running.result().split())
    a, b = made.hosts.addresses[1:3]
    named = rf"on node ({a}\) and node {b}|{b}\) and node {a}) cannot connect to each other"
    assert re.search(named, printed)
    assert workers() == 2


@pytest.mark.system
@pytest.mark.timeout(900)
@pytest.mark.nightly
def test_a_host_that_is_cut_off_during_a_run_is_named(config, by_hand):
    """This must be the last test of the cluster, because the host does not come back."""
    made = by_hand
    config = config.model_copy(update={"steps": 1_000_000, "on_worker_failure": "stop"})
    (made.shared / "config.yaml").write_text(dump(config))
    run, name = f"{made.shared}/runs/cut", made.hosts.names[2]
    printed = made.run(
        0,
        f"""{TOKEN}decentral run {made.shared}/config.yaml ray.address=auto --out {run} 2>&1 &
        until [ -s {run}/metrics.jsonl ]; do sleep 0.2; kill -0 $!; done
        ip -n {name} link set eth0 down
        wait $! || echo "ended with $?"
        """,
    )
    assert "ended with 1\n" in printed
    address = made.hosts.addresses[2]
    (error,) = [line for line in printed.splitlines() if line.startswith("error:")]
    # At a step, or between two segments.
    named = rf"worker \d+ \(process \d+ on node {address}\) .*; stopped after \d+ steps"
    assert re.search(named, error)
    wrong = diagnosis(made, timeout_s=30)["wrong"]
    assert address in [finding["where"] for finding in wrong]


# SLURM

SLURM_TOOLS = ("munged", "slurmctld", "slurmd", "srun", "sbatch")


@contextlib.contextmanager
def slurm(k: int) -> Iterator[Machines]:
    """A SLURM cluster of k machines. `sbatch` works on the first one."""
    with machines(k) as made, contextlib.ExitStack() as stack:
        folder = made.shared
        folder.chmod(0o755)  # munged refuses a socket that others cannot reach
        (folder / "munge.key").write_bytes(secrets.token_bytes(128))
        (folder / "munge.key").chmod(0o400)
        for name in ("state", *(f"spool-{name}" for name in made.names)):
            (folder / name).mkdir()
        # The namespaces have no cgroups; version 1 is content with none.
        (folder / "cgroup.conf").write_text(f"CgroupPlugin=cgroup/v1\nCgroupMountpoint={folder}\n")
        nodes = zip(made.names, made.hosts.addresses, strict=True)
        (folder / "slurm.conf").write_text(
            SLURM_CONF.format(
                folder=folder,
                head=made.hosts.addresses[0],
                nodes="\n".join(
                    f"NodeName={name} NodeAddr={address} CPUs=1 RealMemory=1000"
                    for name, address in nodes
                ),
            )
        )
        made.environment["SLURM_CONF"] = str(folder / "slurm.conf")
        log = stack.enter_context((folder / "daemons.log").open("w"))

        def daemon(i: int, command: str) -> None:
            script = made.command(i, f"exec {command}")
            process = subprocess.Popen(
                ["ip", "netns", "exec", made.hosts.names[i], *script],
                stdout=log,
                stderr=log,
                env=os.environ | made.environment,
            )
            stack.callback(process.wait)
            stack.callback(process.kill)

        files = {"key-file": "munge.key", "socket": "munge.socket", "pid-file": "munge.pid"}
        files |= {"log-file": "munge.log", "seed-file": "munge.seed"}
        options = " ".join(f"--{option}={folder}/{file}" for option, file in files.items())
        daemon(0, f"munged --foreground --force {options}")
        daemon(0, "slurmctld -D")
        for i, name in enumerate(made.names):
            daemon(i, f"slurmd -D -N {name}")
        idle = f"until [[ $(sinfo -h -p all -t idle -o %D) == {k} ]]; do sleep 0.5; done"
        try:
            made.run(0, idle, timeout_s=60)
            yield made
        except BaseException:
            print((folder / "daemons.log").read_text())
            raise


SLURM_CONF = """
ClusterName=test
SlurmctldHost=node0({head})
SlurmUser=root
AuthType=auth/munge
AuthInfo=socket={folder}/munge.socket,cred_expire=10
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
JobAcctGatherType=jobacct_gather/none
SwitchType=switch/none
MpiDefault=none
MailProg=/bin/true
KillWait=5
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
{nodes}
PartitionName=all Nodes=ALL Default=YES State=UP PriorityTier=1 GraceTime=30
PartitionName=urgent Nodes=ALL State=UP PriorityTier=2
"""


def slurm_knobs(made: Machines) -> str:
    folder = made.shared
    return f"VENV={folder}/venv RUNS={folder}/runs RAY_TMPDIR={folder}/local/ray"


def sbatch(made: Machines, command: str) -> str:
    """Submit `command`, a command of the README.

    Returns the output of the job, which must succeed.
    """
    log = made.shared / "job.log"
    log.unlink(missing_ok=True)
    command = re.sub("^sbatch", f"sbatch --parsable --output={log}", command)
    try:
        assert exit_code(made, made.run(0, f"{slurm_knobs(made)} {command}").strip()) == 0
    finally:
        print(log.read_text() if log.exists() else "the job did not start")
    return log.read_text()


def exit_code(made: Machines, job: str) -> int:
    """The exit code of a job, when it has ended.

    `sbatch --wait` would look only after 2, 10, 42, 74 s.
    """
    made.run(0, f"while squeue -h -j {job} 2>/dev/null | grep -q .; do sleep 0.5; done")
    (code,) = re.findall(r"ExitCode=(\d+):0", made.run(0, f"scontrol show job {job}"))
    return int(code)


@pytest.fixture(scope="module")
def slurm_cluster():
    for name in SLURM_TOOLS:
        tool(name)
    with slurm(3) as made:
        activate = made.shared / "venv/bin/activate"
        activate.parent.mkdir(parents=True)
        activate.write_text(f"PATH={HERE}:$PATH\n")
        yield made


@pytest.mark.system
@pytest.mark.timeout(900)
@on_hosts
@pytest.mark.nightly
def test_slurm_runs_the_script_to_its_results(config, slurm_cluster):
    made = slurm_cluster
    (made.shared / "config.yaml").write_text(dump(config))
    command = block("SLURM", "sbatch --nodes=3 launch/slurm.sbatch quickstart")
    command = command.replace("quickstart", f"{made.shared}/config.yaml")
    printed = sbatch(made, command)
    assert "3 workers on 3 nodes of the Ray cluster" in printed
    (folder,) = (made.shared / "runs").iterdir()
    assert re.fullmatch(r"decentral-\d+", folder.name)
    check_records(folder, config)
    left = [p.cmdline() for p in made.hosts.processes()]
    assert not [words for words in left if "ray" in " ".join(words)], left
    assert not list(made.shared.glob("local-*/ray"))


@pytest.mark.system
@pytest.mark.timeout(900)
@on_hosts
@pytest.mark.nightly
def test_a_slurm_job_that_runs_out_of_time_goes_on_from_its_checkpoint(config, slurm_cluster):
    made = slurm_cluster
    config = config.model_copy(update={"steps": 100_000})
    (made.shared / "config.yaml").write_text(dump(config))
    log = made.shared / "first.log"
    knobs = slurm_knobs(made)
    sent = made.run(
        0,
        f"{knobs} sbatch --parsable --output={log} --nodes=1 launch/slurm.sbatch"
        f" {made.shared}/config.yaml ray.cpus_per_worker=0.25",  # three workers on one CPU
    )
    job = sent.strip()
    made.run(0, f"until grep -qE 'step |^error' {log}; do sleep 0.5; done")
    assert "\nerror" not in log.read_text()
    (line,) = [line for line in README.splitlines() if "scancel --batch" in line]
    (stop,) = re.findall(r"`(scancel --batch [^`]*)`", line)
    made.run(0, stop.replace("JOB", job))
    assert exit_code(made, job) == 130  # the run's own, stopped
    printed = log.read_text()
    (step,) = re.findall(r"stopped at step (\d+)", printed)
    command = block("SLURM", "--resume").replace(
        "runs/decentral-JOB", f"{made.shared}/runs/decentral-{job}"
    )
    sbatch(made, f"{command.strip()} steps={int(step) + 3}")
    records = pandas.read_json(made.shared / f"runs/decentral-{job}/metrics.jsonl", lines=True)
    assert records.step.iloc[-1] == int(step) + 3


@pytest.mark.system
@pytest.mark.timeout(900)
@on_hosts
@pytest.mark.nightly
def test_a_preempted_slurm_job_saves_and_continues_when_it_is_requeued(slurm_cluster):
    made = slurm_cluster
    (made.shared / "endless.py").write_text(ENDLESS_LOOP)
    log = made.shared / "preempted.log"
    job = made.run(
        0,
        f"{slurm_knobs(made)} sbatch --parsable --output={log} --open-mode=append --nodes=2"
        f" launch/slurm.sbatch {made.shared}/endless.py:train --workers 2",
    ).strip()

    def wait_for_steps():
        made.run(0, f"until grep -qsE '^step |^error' {log}; do sleep 0.5; done")
        assert "\nerror" not in log.read_text()

    wait_for_steps()
    made.run(0, "sbatch --wait --partition=urgent --nodes=3 --output=/dev/null --wrap=true")
    printed = log.read_text()
    assert "stopped after step" in printed
    (saved,) = re.findall(r"stopped after step (\d+)", printed)
    assert "Restarts=1" in made.run(0, f"scontrol show job {job}")

    log.write_text("")
    wait_for_steps()
    made.run(0, f"scancel --batch --signal=TERM {job}")
    assert exit_code(made, job) == 130
    assert int(re.findall(r"step +(\d+)/", log.read_text())[0]) > int(saved)


ENDLESS_LOOP = """
import time, torch, decentral

def train(worker):
    model = torch.nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = decentral.wrap(model, optimizer, "local_sgd", period=2)
    for step, x in worker.steps(lambda number: torch.randn(5, 3), 100_000):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        time.sleep(0.05)
        optimizer.step()
"""


# Programs that take the place of Ray's, SLURM's and decentral's. Each writes down its arguments.
STUB = """#!/bin/sh
echo "${0##*/} $*" >> "$HOME/said"
case "$*" in *"exec ray start"*) exec sleep 100;; esac  # it runs until the script ends it
"""
RAY = """
import os, types
util = types.SimpleNamespace(get_node_ip_address=lambda: os.environ["ROUTED"])
def init(*address, **options): pass
def nodes(): return [{"Alive": True}]
"""
PUBLIC = "192.88.99.7"  # of a range that nobody uses any more


@pytest.fixture
def stubs(tmp_path):
    """The environment of these programs. Their home folder gets the file `said`."""
    for name in ("ray", "srun", "scontrol", "decentral", "hostname"):
        (tmp_path / name).write_text(STUB + ('echo "$OWN"\n' if name == "hostname" else ""))
        (tmp_path / name).chmod(0o755)
    (tmp_path / "ray.py").write_text(RAY)
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/activate").write_text("")
    path = os.pathsep.join([str(tmp_path), HERE, os.environ["PATH"]])
    return os.environ | {"HOME": str(tmp_path), "PATH": path, "PYTHONPATH": str(tmp_path)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("routed", "own", "network", "chosen"),
    [
        ("10.0.0.5", "10.0.0.5 172.17.0.1", "", "10.0.0.5"),
        (PUBLIC, f"{PUBLIC} 10.0.0.5", "", "10.0.0.5"),
        (PUBLIC, f"{PUBLIC} 10.0.0.5 172.17.0.1", "10.0.0.0/8", "10.0.0.5"),
        ("127.0.1.1", "10.0.0.5", "", "10.0.0.5"),  # without a default route
        (PUBLIC, f"{PUBLIC} fd00::5", "", "fd00::5"),
        (PUBLIC, f"{PUBLIC} 10.0.0.5 172.17.0.1", "", None),
        (PUBLIC, PUBLIC, "", None),
    ],
)
def test_the_slurm_script_takes_a_private_address_or_asks_for_it(
    stubs, tmp_path, routed, own, network, chosen
):
    job = {"ID": "7", "SUBMIT_DIR": str(tmp_path), "JOB_NUM_NODES": "1"}
    job = {f"SLURM_{key}": value for key, value in job.items()} | {"SLURM_JOB_ID": "7"}
    own_knobs = {"VENV": str(tmp_path), "ROUTED": routed, "OWN": own, "NETWORK": network}
    done = subprocess.run(
        ["bash", str(LAUNCH / "slurm.sbatch"), "config.yaml"],
        env=stubs | job | own_knobs | {"SLURMD_NODENAME": "node0"},
        capture_output=True,
        text=True,
        check=False,
    )
    said = (tmp_path / "said").read_text()
    if chosen is None:
        assert done.returncode != 0
        assert "Set NETWORK" in done.stderr
        assert "srun" not in said
        return
    assert done.returncode == 0, done.stderr
    address = f"[{chosen}]:6379" if ":" in chosen else f"{chosen}:6379"
    assert f"--node-ip-address={chosen} " in said
    assert f"ray.address={address}" in said


# Runs the step, unless the job is pending again: then SLURM refuses the one that cleans up.
SRUN = """#!/bin/sh
while case $1 in --*) true;; *) false;; esac; do shift; done
case "$*" in *"exec ray start"*|*scancel*) exec sleep 100;; rm*) [ -z "$REQUEUED" ] || exit 1;; esac
exec "$@"
"""


def slurm_attempt(
    stubs, tmp_path, requeued: str = "", target: str = "config.yaml"
) -> subprocess.CompletedProcess:
    (tmp_path / "srun").write_text(SRUN)
    job = {"SLURM_JOB_ID": "7", "SLURM_SUBMIT_DIR": str(tmp_path), "SLURM_JOB_NUM_NODES": "1"}
    job |= {"SLURMD_NODENAME": "node0", "ROUTED": "127.0.0.1", "OWN": "127.0.0.1"}
    job |= {"VENV": str(tmp_path), "RAY_TMPDIR": str(tmp_path / "local"), "REQUEUED": requeued}
    words = ["bash", str(LAUNCH / "slurm.sbatch"), str(tmp_path / target)]
    return subprocess.run(words, env=stubs | job, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_a_requeued_slurm_job_continues_from_its_checkpoint_on_the_same_node(
    stubs, tmp_path, small
):
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(small))
    assert slurm_attempt(stubs, tmp_path, requeued="yes").returncode == 0
    assert (tmp_path / "local").stat().st_mode & 0o777 == 0o700
    assert slurm_attempt(stubs, tmp_path).returncode == 0
    assert not (tmp_path / "local").exists()

    said = (tmp_path / "said").read_text().splitlines()
    first, second = (line.split()[1:] for line in said if line.startswith("decentral "))
    assert first == second
    out = tmp_path / "runs/decentral-7"
    crash(small, out, 14)  # the first attempt, simulated
    _, printed = runs.command(*second[: second.index("engine=ray")])
    assert re.findall(r"step (\d+)/20", printed)[0] == "12"  # the first record after step 10
    assert summary_of(out)["status"] == "done"


@pytest.mark.slow
@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_a_requeued_slurm_job_resumes_a_launched_function_or_starts_it_again(
    stubs, tmp_path, has_checkpoint
):
    out = tmp_path / "runs/decentral-7"
    (out / "checkpoint").mkdir(parents=True)
    (out / "metrics.jsonl").touch()
    if has_checkpoint:
        (out / "checkpoint/checkpoint.json").touch()
    restarted = stubs | {"SLURM_RESTART_COUNT": "1"}
    assert slurm_attempt(restarted, tmp_path, target="loop.py:train").returncode == 0
    flag = "--resume" if has_checkpoint else "--out"
    assert f"loop.py:train {flag} {out} --address" in (tmp_path / "said").read_text()
    assert out.exists() == has_checkpoint
    assert (tmp_path / "runs/decentral-7-attempt-1/metrics.jsonl").exists() != has_checkpoint


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["folder", "link"])
def test_the_slurm_script_neither_uses_nor_removes_a_folder_that_it_has_not_made(
    stubs, tmp_path, kind
):
    folder = tmp_path / ("local" if kind == "folder" else "elsewhere")
    folder.mkdir()
    (file := folder / ("job-8" if kind == "folder" else "job-7")).touch()
    if kind == "link":
        (tmp_path / "local").symlink_to(folder)
    assert "File exists" in slurm_attempt(stubs, tmp_path).stderr
    assert file.exists()
    assert "decentral " not in (tmp_path / "said").read_text()


def test_the_head_of_ones_own_machines_takes_the_address_in_the_file(stubs, tmp_path):
    """Ray's launcher writes the config to the head, and runs these commands there."""
    cluster = yaml.safe_load((LAUNCH / "on_premise.yaml").read_text())
    (tmp_path / "ray_bootstrap_config.yaml").write_text(json.dumps(cluster))
    for command in cluster["head_start_ray_commands"]:
        subprocess.run(["bash", "-c", command], env=stubs, check=True)
    said = (tmp_path / "said").read_text()
    assert f"--node-ip-address={cluster['provider']['head_ip']}\n" in said


# What reads the files, and its schema


@pytest.mark.system
@pytest.mark.parametrize("name", ["aws", "gcp", "on_premise"])
def test_rays_launcher_takes_the_cluster(name):
    from ray.autoscaler._private.util import prepare_config, validate_config

    stated = yaml.safe_load((LAUNCH / f"{name}.yaml").read_text())
    cluster = prepare_config(stated)
    validate_config(cluster)
    machines = len(stated["provider"].get("worker_ips", [])) or stated["metadata"]["machines"]
    started = sum(kind["min_workers"] for kind in cluster["available_node_types"].values())
    assert started == machines == cluster["max_workers"]  # a run wants all of them, all the time
    assert cluster["file_mounts"] == {"~/.ray/auth_token": "~/.ray/auth_token"}
    setting = [*cluster["initialization_commands"], *cluster["docker"].get("run_options", [])]
    assert any("RAY_AUTH_MODE=token" in line for line in setting)
    if name == "on_premise":  # it has no container, whose variables would reach every command
        for node in "head", "worker":
            assert cluster[f"{node}_start_ray_commands"][-1].startswith("RAY_AUTH_MODE=token ")
    commands = [key for key in cluster if key.endswith("_commands")]
    for command in [command for key in commands for command in cluster[key]]:
        subprocess.run(["bash", "-nc", command], check=True)


def cloud(name: str) -> tuple[dict, list[dict]]:
    """Return a cloud's file, and the `node_config` of each kind of machine in it."""
    cluster = yaml.safe_load((LAUNCH / f"{name}.yaml").read_text())
    return cluster, [kind["node_config"] for kind in cluster["available_node_types"].values()]


@pytest.mark.parametrize(("name", "extra"), [("aws", "s3"), ("gcp", "gcs")])
def test_a_clouds_containers_get_the_gpus_and_the_package_for_its_buckets(name, extra):
    assert "--env=NVIDIA_VISIBLE_DEVICES=all" in cloud(name)[0]["docker"]["run_options"]
    dockerfile = (LAUNCH / "Dockerfile").read_text()
    # Kubernetes would then show all GPUs of a node to a pod that has asked for none.
    assert "NVIDIA_VISIBLE_DEVICES" not in dockerfile
    (extras,) = re.findall(r"'\.\[(.*)\]'", dockerfile)
    assert extra in extras.split(",")
    assert f"\n{extra} = [" in (ROOT / "pyproject.toml").read_text()


@pytest.mark.slow
def test_all_machines_on_aws_have_an_image_and_the_profile_that_the_readme_creates(tmp_path):
    """A shell function takes the place of the program `aws`, and prints its arguments."""
    stub = 'aws() { printf "%s\\n" "$@" >> said; echo the-role; }\n'
    script = stub + block("ray up", "create-instance-profile")
    subprocess.run(["bash", "-ec", script], cwd=tmp_path, check=True, capture_output=True)
    pairs = [*itertools.pairwise((tmp_path / "said").read_text().splitlines())]
    trust, passing = (json.loads(value) for flag, value in pairs if flag.endswith("-document"))
    assert trust["Statement"][0]["Principal"] == {"Service": "ec2.amazonaws.com"}
    assert passing["Statement"] == [
        {"Effect": "Allow", "Action": "iam:PassRole", "Resource": "the-role"}
    ]
    for machine in cloud("aws")[1]:
        assert ("--instance-profile-name", machine["IamInstanceProfile"]["Name"]) in pairs
        assert machine["ImageId"].startswith("ami-")  # otherwise Ray takes its old default


def test_all_machines_on_gcp_have_the_service_account_that_ray_creates():
    cluster, kinds = cloud("gcp")
    email = f"ray-autoscaler-sa-v1@{cluster['provider']['project_id']}.iam.gserviceaccount.com"
    for machine in kinds:
        assert [account["email"] for account in machine["serviceAccounts"]] == [email]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("has_gpus", "runtimes", "installs"),
    [(True, "runc", True), (False, "runc", False), (True, "nvidia-container-runtime", False)],
)
def test_gcp_installs_nvidias_toolkit_only_where_it_is_missing(has_gpus, runtimes, installs):
    """Shell functions take the place of the programs. `sudo` only prints its arguments."""
    (command,) = [c for c in cloud("gcp")[0]["initialization_commands"] if "nvidia" in c]
    functions = {"nvidia-smi": str(has_gpus).lower(), "docker": f"echo {runtimes}"}
    functions["sudo"] = '[ "$1" != tee ] || cat; echo "$*"'
    script = "".join(f"{name}() {{ {body}; }}\n" for name, body in functions.items()) + command
    done = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout.endswith("systemctl restart docker\n") if installs else not done.stdout


@pytest.mark.parametrize("name", ["raycluster", "rayjob"])
def test_the_pod_with_gpus_has_several_cpus_and_enough_memory_for_each(name):
    text = (LAUNCH / f"kuberay/{name}.yaml").read_text()
    (pod,) = map(yaml.safe_load, re.findall(r"# With four GPUs: (.*)", text))
    gpus = int(pod["nvidia.com/gpu"])
    assert int(pod["cpu"]) >= 4 * gpus
    assert int(pod["memory"].removesuffix("Gi")) >= 16 * gpus


def fields(required: str, **properties: dict) -> dict:
    return {
        "type": "object",
        "properties": properties,
        "required": required.split(),
        "additionalProperties": False,
    }


# The fields in use, of KubeRay's API reference for ray.io/v1 (1.5.1 and newer).
TEXT, COUNT = {"type": "string"}, {"type": "integer", "minimum": 0}
START = {"type": "object", "additionalProperties": TEXT}  # of `ray start`, all of them strings
POD = {"type": "object"}  # Kubernetes' own
CLUSTER = fields(
    "rayVersion authOptions headGroupSpec workerGroupSpecs",
    rayVersion=TEXT,
    authOptions=fields("mode", mode={"const": "token"}),
    headGroupSpec=fields("rayStartParams template", rayStartParams=START, template=POD),
    workerGroupSpecs={
        "type": "array",
        "items": fields(
            "groupName replicas minReplicas maxReplicas rayStartParams template",
            groupName=TEXT,
            replicas=COUNT,
            minReplicas=COUNT,
            maxReplicas=COUNT,
            rayStartParams=START,
            template=POD,
        ),
    },
)
JOB = fields(
    "entrypoint backoffLimit rayClusterSpec",
    entrypoint=TEXT,
    backoffLimit={"type": "integer", "minimum": 1},  # with 0, a job that loses its head has failed
    runtimeEnvYAML=TEXT,
    shutdownAfterJobFinishes={"type": "boolean"},
    ttlSecondsAfterFinished=COUNT,
    rayClusterSpec=CLUSTER,
)


@pytest.mark.system
@pytest.mark.parametrize("kind", ["RayCluster", "RayJob"])
def test_kuberay_takes_the_manifest(kind):
    kubernetes = pytest.importorskip("kubernetes_validate")
    manifest = yaml.safe_load((LAUNCH / f"kuberay/{kind.lower()}.yaml").read_text())
    assert manifest["apiVersion"] == "ray.io/v1"
    assert manifest["kind"] == kind
    jsonschema.validate(manifest["spec"], CLUSTER if kind == "RayCluster" else JOB)
    cluster = manifest["spec"] if kind == "RayCluster" else manifest["spec"]["rayClusterSpec"]
    assert f"ray=={cluster['rayVersion']}" in (ROOT / "constraints.txt").read_text().split()

    claim = yaml.safe_load((LAUNCH / "kuberay/storage.yaml").read_text())
    kubernetes.validate(claim, "1.31", strict=True)
    assert claim["spec"]["accessModes"] == ["ReadWriteMany"]
    (machines,) = cluster["workerGroupSpecs"]
    for group in (cluster["headGroupSpec"], machines):
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}, **group["template"]}
        kubernetes.validate(pod, "1.31", strict=True)
        (volume,) = pod["spec"]["volumes"]
        assert volume["persistentVolumeClaim"]["claimName"] == claim["metadata"]["name"]
        (container,) = pod["spec"]["containers"]
        assert container["volumeMounts"] == [{"name": volume["name"], "mountPath": "/shared"}]
        (drain,) = container["env"]
        assert 30 < int(drain["value"]) < pod["spec"]["terminationGracePeriodSeconds"]
        assert hasattr(ray_constants, drain["name"])
    assert machines["minReplicas"] == machines["replicas"] == machines["maxReplicas"]


def test_the_readmes_kubernetes_names_are_the_manifests():
    cluster, job = (
        yaml.safe_load((LAUNCH / f"kuberay/{name}.yaml").read_text())["metadata"]["name"]
        for name in ("raycluster", "rayjob")
    )
    text = "\n".join(shell_blocks("Kubernetes")).split()
    # The operator names the rest after them.
    for name in (f"raycluster/{cluster}", f"service/{cluster}-head-svc", f"rayjob/{job}"):
        assert name in text
    assert f"job/{job}" in text
    assert text[text.index("secret") + 1] == cluster
    assert f"ray.io/cluster={cluster},ray.io/node-type=head" in text


@pytest.mark.system
def test_the_command_of_the_rayjob_runs(tmp_path, monkeypatch, capsys):
    """Its config is in the folder to which the Dockerfile copies the checkout."""
    job = yaml.safe_load((LAUNCH / "kuberay/rayjob.yaml").read_text())
    dockerfile = (LAUNCH / "Dockerfile").read_text()
    (folder,) = re.findall(r"^WORKDIR (\S+)$", dockerfile, flags=re.MULTILINE)
    command = job["spec"]["entrypoint"].replace(f"{folder}/", f"{ROOT}/")
    words = shlex.split(command.replace("/shared", str(tmp_path)))
    assert words[:2] == ["decentral", "run"]
    monkeypatch.setattr(sys, "path", list(sys.path))
    call(capsys, *words[1:], "engine=sim", "steps=2")
    assert (tmp_path / "runs/first/summary.json").exists()


def test_the_docker_image_contains_what_it_installs():
    kept = (LAUNCH / "Dockerfile.dockerignore").read_text().splitlines()
    assert kept[0] == "*"
    kept = [line[1:] for line in kept if line.startswith("!")]
    assert all((ROOT / name).exists() for name in kept)
    # The package, what pyproject.toml names, and what the install and a run read.
    needed = "decentral pyproject.toml README.md LICENSE constraints.txt configs topologies"
    assert set(needed.split()) == set(kept)


@pytest.mark.system
def test_the_dockerfile_passes_hadolint():
    done = subprocess.run(
        [tool("hadolint"), str(LAUNCH / "Dockerfile")], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout


# SkyPilot

SKYPILOT = yaml.safe_load((LAUNCH / "skypilot.yaml").read_text())
PARSE = """
import json, sys, sky
task = sky.Task.from_yaml(sys.argv[1])
(resources,) = task.resources
print(json.dumps([resources.use_spot, task.envs["URL"], sorted(task.secrets)]))
"""


def given_to_skypilot(flag: str) -> dict[str, str]:
    """The variables that the README's command sets with this flag."""
    words = shlex.split(block("Spot instances", "sky jobs launch"))
    given = [word for before, word in itertools.pairwise(words) if before == flag]
    return {word.partition("=")[0]: word.partition("=")[2] or "made up" for word in given}


def test_the_readme_gives_skypilot_what_its_file_leaves_open():
    for section, flag in (("envs", "--env"), ("secrets", "--secret")):
        left_open = {name for name, value in SKYPILOT[section].items() if value is None}
        assert set(given_to_skypilot(flag)) == left_open


def test_skypilots_commands_name_variables_files_and_extras_that_exist():
    assert set(re.findall(r"\$(\w+)", SKYPILOT["setup"] + SKYPILOT["run"])) <= set(SKYPILOT["envs"])
    (constraints,) = re.findall(r"pip install .*-c (\S+)", SKYPILOT["setup"])
    assert (ROOT / SKYPILOT["workdir"] / constraints).exists()
    for extra in SKYPILOT["envs"]["EXTRAS"].split(","):
        assert f"\n{extra} = [" in (ROOT / "pyproject.toml").read_text()


@pytest.mark.system
@pytest.mark.nightly
def test_skypilots_job_trains_and_may_start_again_after_the_run_has_ended(tmp_path):
    subprocess.run(["bash", "-n"], input=SKYPILOT["setup"], text=True, check=True)
    name, page = SKYPILOT["envs"]["SCRIPT"], (ROOT / "docs/sites.md").read_text()
    (tmp_path / name).write_text(page.split(f'```python title="{name}"\n')[1].split("```")[0])
    (tmp_path / ".venv").symlink_to(sys.prefix)
    environment = os.environ | SKYPILOT["envs"] | {"URL": str(tmp_path / "bucket")}
    for _ in range(2):
        subprocess.run(["bash", "-c", SKYPILOT["run"]], cwd=tmp_path, env=environment, check=True)
    assert any((tmp_path / "bucket").iterdir())


@pytest.mark.nightly
def test_skypilot_takes_the_task(tmp_path):
    """SkyPilot may be in an environment of its own, with `sky` on PATH. It only parses here."""
    python = Path(tool("sky")).resolve().with_name("python")
    task = SKYPILOT | {
        "envs": SKYPILOT["envs"] | given_to_skypilot("--env"),
        "secrets": given_to_skypilot("--secret"),
    }
    (tmp_path / "task.yaml").write_text(yaml.safe_dump(task))
    environment = {"HOME": str(tmp_path), "SKYPILOT_DISABLE_USAGE_COLLECTION": "1"}
    done = subprocess.run(
        [python, "-c", PARSE, tmp_path / "task.yaml"],
        cwd=ROOT,
        env=os.environ | environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout.splitlines()[-1])
    assert found == [True, "s3://bucket/run", sorted(SKYPILOT["secrets"])]


# Shell


@pytest.mark.system
@pytest.mark.parametrize("script", shell_blocks(), ids=lambda script: script.splitlines()[0][:40])
def test_the_readmes_shell_is_shell(script):
    subprocess.run(["bash", "-n"], input=script, text=True, check=True)
    shellcheck = program("shellcheck")
    if shellcheck is not None:
        # Knobs that one block sets and the next one reads, and a file that is not here.
        checked = subprocess.run(
            [shellcheck, "--shell=bash", "--exclude=SC2154,SC2034,SC1091", "-"],
            input=script,
            capture_output=True,
            text=True,
            check=False,
        )
        assert checked.returncode == 0, checked.stdout


@pytest.mark.system
def test_the_slurm_script_passes_shellcheck():
    script = str(LAUNCH / "slurm.sbatch")
    subprocess.run(["bash", "-n", script], check=True)
    done = subprocess.run([tool("shellcheck"), script], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


def test_every_file_that_the_readme_names_is_there():
    named = re.findall(r"launch/[\w./]*\w", "\n".join(shell_blocks()))
    linked = [f"launch/{link}" for link in re.findall(r"\]\(([^)#:]+)\)", README)]
    linked += [link.split("#")[0] for link in re.findall(r"\]\((\.\./[^)]+)\)", README)]
    for name in {*named, *linked}:
        path = LAUNCH / name if name.startswith("..") else ROOT / name
        assert path.exists(), name
    for path in LAUNCH.rglob("*.*"):
        if path.suffix in (".yaml", ".sbatch"):
            assert path.relative_to(LAUNCH).as_posix() in README, path
