"""The command line: what it prints, what it writes, and how it exits."""

import fcntl
import inspect
import io
import json
import math
import os
import pty
import signal
import struct
import subprocess
import sys
import termios
import threading
import time

import psutil
import pytest
import torch
import yaml
from rich.console import Console
from typer.main import get_command

from decentral import Bucket, WorkerError, wrap
from decentral.analysis.reports import write
from decentral.analysis.reports.figure import figure
from decentral.cli import app
from decentral.cli.commands import advice, buckets, results, running, sweeps
from decentral.cli.tools.connectivity import connectivity
from decentral.cli.tools.plan.options import PlanOptions
from decentral.records import progress
from decentral.records.progress import Terminal
from decentral.records.signals import Interruptible
from decentral.topology import GENERATORS
from tests.helpers.command_line import ROOT, call
from tests.helpers.processes import run_on_ranks
from tests.helpers.runs import command

COMMANDS = [*get_command(app).commands]  # pyright: ignore


def rows_of(folder):
    return [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]


@pytest.mark.slow
@pytest.mark.parametrize("command", ["", *COMMANDS])
def test_every_help_shows_an_example(command, capsys):
    said = call(capsys, *command.split(), "--help")
    assert f"Example: decentral {command}".strip() in said


@pytest.mark.parametrize("command", ["run", "topology"])
def test_help_lists_the_commands(command, capsys):
    assert command in COMMANDS
    assert f" {command} " in call(capsys, "--help")


def test_help_groups_all_commands_and_begins_with_run_and_compare(capsys):
    declared = [
        each
        for part in (running, sweeps, results, buckets, advice)
        for each in part.app.registered_commands
    ]
    assert len(declared) == len(COMMANDS) == 15
    said = call(capsys, "--help")
    words = (
        "Run and compare",
        "│ run ",
        "│ compare ",
        "─ Clusters",
        "│ launch ",
        "─ Sites",
        "│ export ",
    )
    places = [*map(said.index, words)]
    assert places == sorted(places)


@pytest.mark.slow
def test_a_sweeps_config_says_how_to_run_it_once(capsys):
    said = call(capsys, "run", "compare/digits", code=2)
    remedy = said.split()[-1]
    assert "step 2/2" in call(capsys, "run", "compare/digits", remedy, "steps=2", "engine=sim")


@pytest.mark.slow
def test_help_needs_no_slow_imports():
    script = """import sys, decentral.cli
print({"torch", "ray", "numpy", "pydantic"} & {*sys.modules})"""
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    assert done.stdout == "set()\n"


def test_plan_has_an_option_for_each_field():
    options = {option.name: option for option in get_command(app).commands["plan"].params}  # pyright: ignore
    for name, field in PlanOptions.model_fields.items():
        if name != "changes":  # the keys of the task's config
            assert (options[name].default or None) == (field.default or None)
            assert options[name].help


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "function", "others"),
    [
        ("figure", figure, {"say"}),
        ("report", write, {"say", "runs_code"}),
        ("connectivity", connectivity, set()),
    ],
)
def test_a_command_has_an_option_for_each_keyword_of_its_function(command, function, others):
    options = {option.name: option for option in get_command(app).commands[command].params}  # pyright: ignore
    for keyword in inspect.signature(function).parameters.values():
        if keyword.kind is keyword.KEYWORD_ONLY and keyword.name not in others:
            option = options[keyword.name]
            assert (option.default or None) == (keyword.default or None)
            assert option.help


# These need a cluster and torchrun; test_launcher.py and test_profile_scripts.py run them.
EXAMPLES = [command for command in COMMANDS if command not in ("launch", "profile")]


def train_a_site(rank, folder):
    model = torch.nn.Linear(1, 1)
    own = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = wrap(model, own, "diloco", period=1, over=Bucket(folder, delay=0))
    for _ in range(42):
        model(torch.ones(1)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    optimizer.close()


@pytest.mark.system
@pytest.mark.parametrize("command", ["", *EXAMPLES])
@pytest.mark.nightly_except(*{"", *EXAMPLES} - {"compare", "doctor", "measure", "plan"})
def test_the_example_of_a_help_works(command, capsys, place):
    """As printed, but for fewer steps and with a folder as bucket; paths are the repository's."""
    said = " ".join(call(capsys, *command.split(), "--help").split())
    example = said.rpartition("Example: decentral ")[2]
    words = example.replace("s3://", "").split()
    if "s3://" in example:
        run_on_ranks(1, train_a_site, str(place / words[1]))
    os.symlink(ROOT / "configs", place / "configs")
    before = {
        "watch": ["--out", "runs/quickstart"],
        "connectivity": ["workers=8", "checkpoint.every=2", "--out", "runs/local"],
        "report": ["algorithm={name: parallel_sgd}", "--out", "runs/parallel"],
        "figure": ["--out", "runs/small/first"],
    }
    if words[0] in before:
        call(capsys, "run", "good.yaml", "steps=2", *before[words[0]])
    few = {
        "run": ["steps=2", "engine=sim"],
        "report": ["--no-figures"],
        "compare": [
            "steps=2",
            "compare.seeds=1",
            "compare.grid.topology.name=[ring]",
            "--no-figures",
        ],
    }
    call(capsys, *words, *few.get(words[0], []))


@pytest.mark.slow
def test_run_prints_plain_lines_and_a_table_where_there_is_no_terminal(place, capsys):
    said = call(capsys, "run", "good.yaml", "--out", "out")
    assert "\x1b" not in said
    assert "\r" not in said
    lines = [line for line in said.splitlines() if line.startswith("step ")]
    assert [line.split()[1] for line in lines] == [f"{step}/24" for step in range(3, 25, 3)]
    final = rows_of(place / "out")[-1]
    assert (
        f"step 24/24  loss {final['loss']:.4f}  consensus {final['consensus_distance']:.4f}"
        f"  eval loss {final['eval_loss']:.4f}  accuracy {final['eval_accuracy']:.4f}"
        f"  (workers' own {final['eval_accuracy_workers']:.4f})\n"
    ) in said
    table = said.split("(workers' own")[-1]
    assert "quick: gossip_pga" in table
    for row in (
        "steps",
        "loss",
        "consensus distance",
        "accuracy, averaged model",
        "simulated time",
    ):
        assert f"│ {row} " in table
    assert f" {final['eval_accuracy']:.4f} " in table
    assert said.endswith("written to out\n")


@pytest.mark.slow
def test_a_long_run_prints_about_twenty_lines(place, capsys):
    changes = ["steps=200", "record.every=1", "record.evaluate_every=null", "task.batch_size=1"]
    said = call(capsys, "run", "good.yaml", *changes, "--out", "out")
    assert 15 <= sum(line.startswith("step ") for line in said.splitlines()) <= 25
    assert len(rows_of(place / "out")) == 200


@pytest.mark.slow
def test_the_processes_of_a_users_loader_start_with_torch(place, capsys, monkeypatch):
    monkeypatch.setattr("multiprocessing.set_forkserver_preload", (preloaded := []).extend)
    call(capsys, "run", "good.yaml", "steps=1")
    assert "torch" in preloaded


def test_run_takes_overrides_from_the_command_line(place, capsys):
    text = (place / "good.yaml").read_text().replace("engine: sim", "engine: ray")
    (place / "ray.yaml").write_text(text)
    call(capsys, "run", "ray.yaml", "engine=sim", "steps=3", "name=other", "--out", "out")
    config = yaml.safe_load((place / "out/config.yaml").read_text())
    assert (config["engine"], config["steps"], config["name"]) == ("sim", 3, "other")


@pytest.mark.slow
def test_run_takes_the_config_of_a_sweeps_point(place, capsys):
    folder = place / "lr=0.1,seed=0"  # a sweep names its folders so
    folder.mkdir()
    (place / "good.yaml").rename(folder / "config.yaml")
    call(capsys, "run", f"{folder.name}/config.yaml", "steps=3", "--out", "one")
    assert len(rows_of(place / "one")) == 1


@pytest.mark.slow
def test_run_makes_a_directory_of_the_runs_name_by_default(place, capsys):
    said = call(capsys, "run", "good.yaml", "steps=2")
    (made,) = (place / "runs").iterdir()
    assert made.name.startswith("quick-")
    assert said.endswith(f"written to runs/{made.name}\n")
    assert (made / "summary.json").exists()


@pytest.mark.slow
def test_runs_that_start_within_a_second_have_directories_of_their_own(place, capsys):
    for _ in range(3):
        call(capsys, "run", "good.yaml", "steps=1")
    assert len(list((place / "runs").iterdir())) == 3


@pytest.mark.slow
def test_run_finds_a_task_in_the_working_directory(place, capsys):
    (place / "my_task.py").write_text(TASK)
    try:
        call(capsys, "run", "good.yaml", *USE_TASK, "steps=2", "--out", "out")
    finally:
        sys.modules.pop("my_task", None)


TASK = """
import signal
import torch
from decentral import Task

class Impatient(torch.nn.Linear):
    calls, interrupts = 0, set()

    def forward(self, x):
        Impatient.calls += self.training
        if Impatient.calls in Impatient.interrupts:
            Impatient.interrupts.remove(Impatient.calls)
            signal.raise_signal(signal.SIGINT)
        return super().forward(x)

def make(workers, seed):
    return Task(Impatient(2, 1), torch.nn.functional.mse_loss, (torch.ones(9, 2), torch.ones(9, 1)))

def interrupted(workers, seed, *, at: list):
    if Impatient.calls == 0:  # not again in a run that goes on
        Impatient.interrupts |= set(at)
    return make(workers, seed)
"""
USE_TASK = ["task.name=my_task:make", "task.model=null", "task.partition=null"]
INTERRUPTED = ["task.name=my_task:interrupted", *USE_TASK[1:]]


@pytest.fixture
def task(place):
    (place / "my_task.py").write_text(TASK)
    yield
    sys.modules.pop("my_task", None)


@pytest.mark.slow
def test_ctrl_c_stops_after_the_segment_with_a_checkpoint(place, task, capsys):
    before = signal.getsignal(signal.SIGINT)
    said = call(capsys, "run", "good.yaml", *INTERRUPTED, "task.at=[9]", "--out", "out", code=130)
    assert signal.getsignal(signal.SIGINT) is before
    (checkpoint,) = (place / "out/checkpoints").iterdir()
    step = int(checkpoint.name.removeprefix("step-"))
    assert 3 <= step <= 9  # of 24: the first calls of the model are trials
    assert "stopping soon" in said
    assert f"stopped at step {step}; checkpoint in out/checkpoints/{checkpoint.name}" in said
    assert said.endswith("continue with: decentral run --resume out\n")
    assert json.loads((place / "out/summary.json").read_text())["status"] == "stopped"

    call(capsys, "run", "--resume", "out")
    assert [row["step"] for row in rows_of(place / "out")] == list(range(3, 25, 3))
    assert json.loads((place / "out/summary.json").read_text())["status"] == "done"


@pytest.mark.slow
def test_a_second_ctrl_c_stops_at_once(place, task, capsys):
    changes = ["task.at=[9, 10]", "record.every=1000", "record.evaluate_every=null",
               "algorithm.period=1000"]  # fmt: skip
    call(capsys, "run", "good.yaml", *INTERRUPTED, *changes, "--out", "out", code=130)
    assert not (place / "out/checkpoints").exists()
    assert json.loads((place / "out/summary.json").read_text())["status"] == "failed"


@pytest.mark.system
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["2", "15"])
@pytest.mark.nightly_except("15")
def test_a_process_that_is_told_to_stop_exits_with_130_and_resume_completes(place, number, capsys):
    changes = ["steps=1000000", "record.evaluate_every=null", "record.every=20"]
    command = [sys.executable, "-m", "decentral", "run", "good.yaml", *changes, "--out", "out"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            for line in process.stdout:
                if line.startswith("step "):
                    process.send_signal(number)
                    break
            rest = process.stdout.read()
            assert process.wait(timeout=60) == 130
        finally:
            process.kill()
    assert "continue with: decentral run --resume out" in rest
    (checkpoint,) = (place / "out/checkpoints").iterdir()
    stopped = int(checkpoint.name.removeprefix("step-"))
    steps = stopped // 20 * 20 + 40
    call(capsys, "run", "--resume", "out", f"steps={steps}")
    assert [row["step"] for row in rows_of(place / "out")] == list(range(20, steps + 1, 20))


@pytest.mark.system
@pytest.mark.nightly
def test_a_run_whose_output_is_closed_goes_on(place):
    """As with `| head -1`. It has more to say than any buffer holds."""
    command = [sys.executable, "-m", "decentral", "run", "good.yaml", "steps=200", "--out", "out"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        assert process.stdout is not None
        assert process.stdout.readline().startswith(b"simulating 4 workers")
        process.stdout.close()
        assert process.wait(timeout=60) == 0
    assert json.loads((place / "out/summary.json").read_text())["status"] == "done"


@pytest.mark.system
@pytest.mark.nightly
def test_a_run_whose_terminal_is_closed_writes_a_checkpoint(place):
    """The shell ends, and all processes of the terminal get SIGHUP: Ray's, too."""
    ours, terminal = pty.openpty()
    run = f"{sys.executable} -m decentral run good.yaml steps=1000000 workers=2 engine=ray"
    shell = subprocess.Popen(
        ["sh", "-c", f"{run} --out out; true"],
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    )
    os.close(terminal)
    said = b""
    while b"loss" not in said:
        said += os.read(ours, 1000)
    processes = psutil.Process(shell.pid).children(recursive=True)
    os.close(ours)
    shell.wait(timeout=60)
    _, alive = psutil.wait_procs(processes[:1], 60)
    assert not alive
    summary = json.loads((place / "out/summary.json").read_text())
    assert summary["status"] == "stopped"
    (checkpoint,) = (place / "out/checkpoints").iterdir()
    assert (checkpoint / "checksums.json").exists()


def test_a_signal_while_a_line_is_written_asks_for_a_stop():
    """The line waits, because the output is full: no other line can be written."""
    reader, writer = os.pipe()
    size = fcntl.fcntl(writer, fcntl.F_GETPIPE_SZ)

    def interrupt():
        while struct.unpack("i", fcntl.ioctl(reader, termios.FIONREAD, bytes(4)))[0] < size:
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGTERM)
        while not terminal.wants_stop():
            time.sleep(0.01)
        while os.read(reader, size):
            pass

    with open(writer, "w") as file, Interruptible(Terminal(Console(file=file))) as terminal:
        terminal.begin(9, 0)
        other = threading.Thread(target=interrupt)
        other.start()
        terminal.say("x" * 2 * size)
        assert terminal.wants_stop()
    other.join()
    os.close(reader)


def test_a_long_evaluation_gets_a_line(monkeypatch):
    file = io.StringIO()
    terminal = Terminal(Console(file=file))
    terminal.begin(9, 0)
    terminal.evaluate()  # a short one
    terminal.advance(1, None)
    assert file.getvalue() == ""
    monkeypatch.setattr(progress, "LONG_S", 0)
    terminal.evaluate()
    for timer in threading.enumerate():
        if isinstance(timer, threading.Timer):
            timer.join()
    terminal.end()
    assert file.getvalue() == "evaluating\n"


@pytest.mark.slow
def test_topology_says_what_a_ring_is_worth(capsys, place):
    said = call(capsys, "topology", "ring", "-n", "16", "--period", "8")
    facts = [[cell.strip() for cell in line.split("│")[1:3]] for line in said.splitlines()]
    facts = {row[0]: row[1] for row in facts if len(row) == 2}
    beta = json.loads(call(capsys, "topology", "ring", "-n", "16", "--json"))["beta"]
    assert facts["disagreement left after a step (beta)"] == f"{beta:.6g}"
    assert "\x1b" not in said


def test_topology_as_json_parses_and_holds_the_known_beta(capsys, place):
    facts = json.loads(call(capsys, "topology", "ring", "-n", "16", "--json"))
    assert facts["name"] == "ring"
    assert facts["beta"] == pytest.approx(0.94925, abs=5e-6)


def test_topology_says_what_each_method_costs_and_how_long_its_transient_stage_is(capsys, place):
    asked = ["topology", "ring", "-n", "16", "--period", "8", "--parameters", "1000000"]
    asked += ["--latency-ms", "1", "--bandwidth-gbps", "3.2"]
    rows = [[cell.strip() for cell in line.split("│")] for line in call(capsys, *asked).split("\n")]
    shown = {row[1]: row[2:7] for row in rows if len(row) == 8}
    # 10 ns a scalar: gossip 2 * 0.01 + 0.001, every eighth step 30 * 0.01 / 16 + 0.002
    cost = 7 / 8 * 0.021 + 0.02075 / 8
    beta = 1 / 3 + 2 / 3 * math.cos(math.pi / 8)
    iid = 16**3 * beta**4 * ((1 - beta**8) / (1 - beta)) ** 2
    facts = json.loads(call(capsys, *asked, "--json"))
    assert facts["transient_steps"]["gossip_pga"] == pytest.approx(
        {"iid": iid, "non_iid": 64 * iid}
    )
    assert facts["transient_s"]["gossip_pga"]["iid"] == pytest.approx(iid * cost)
    assert shown["gossip_pga"][:3] == [f"{cost:.3g}", "1 x", "1 x"]
    assert shown["local_sgd"][1] == f"{16**3 * 8**2 / iid:.2g} x"


def test_a_worst_case_bound_is_not_shown_as_a_number_of_steps(capsys, place):
    said = call(capsys, "topology", "ring", "-n", "32")
    assert "e+0" not in said
    assert "worst-case" in said


def test_topology_without_a_name_lists_the_graphs_with_their_cost(capsys, place):
    asked = ["topology", "-n", "12", "--parameters", "1000000"]
    asked += ["--latency-ms", "1", "--bandwidth-gbps", "3.2"]
    listed = json.loads(call(capsys, *asked, "--json"))
    rows = {row.pop("name"): row for row in listed["topologies"]}
    assert {*rows, *listed["unavailable"]} == {*GENERATORS}
    assert "hypercube" in listed["unavailable"]
    gap = 2 / 3 - 2 / 3 * math.cos(math.pi / 6)
    ring = {"graphs": 1, "neighbours": 2, "spectral_gap": gap, "step_bytes": 8e6, "step_s": 0.021}
    powers = [(1 / 3 + 2 / 3 * math.cos(math.pi * k / 6)) ** 2 for k in range(12)]
    effective = 10 * 12 / sum(power / (1 - 0.9 * power) for power in powers)
    ring |= {"effective_neighbours": effective, "tcp_limited": False}
    assert rows["ring"] == pytest.approx(ring)
    assert listed["all_reduce"]["step_bytes"] == pytest.approx(2 * 11 / 12 * 4e6)
    with_period = json.loads(call(capsys, *asked, "--period", "4", "--json"))["topologies"]
    (ring,) = [row for row in with_period if row["name"] == "ring"]
    assert ring["step_bytes"] == pytest.approx(3 / 4 * 8e6 + 2 * 11 / 12 * 1e6)
    lines = call(capsys, *asked).splitlines()
    cells = [[cell.strip() for cell in line.split("│")[1:-1]] for line in lines]
    assert ["ring", f"2  ({effective:.1f})", "", "0.089", "8 MB", "21 ms"] in cells


@pytest.mark.parametrize(
    ("words", "error"),
    [([], "write -n 16"), (["-n", "4", "--plot", "a.png"], "name it"), (["-n", "0"], "n is 0")],
)
def test_the_list_of_topologies_refuses_what_it_cannot_use(words, error, place):
    code, said = command("topology", *words)
    assert code == 2
    assert error in said


def test_topology_warns_of_columns_that_it_does_not_know(capsys, place):
    (place / "pings.csv").write_text("source,target,Ping (ms)\na,b,120\nb,c,3\n")
    _, said = command("topology", "pings.csv")
    assert "25,557,032 numbers" in said
    assert "warning: the simulated clock does not know the columns ping_ms of pings.csv" in said


def test_topology_says_what_the_theory_does_not_hold_for(capsys, place):
    said = call(capsys, "topology", "star", "-n", "5", "--weights", "uniform")
    assert "│ needs doubly stochastic weights │" in said
    assert "infinite" not in said


@pytest.mark.slow
def test_topology_takes_options_files_and_weights(capsys, place):
    regular = ["random_regular", "degree=3", "-n", "8"]
    facts = json.loads(call(capsys, "topology", *regular, "--json"))
    assert facts["degree"] == {"min": 3, "mean": 3.0, "max": 3}
    house = ["topology", str(ROOT / "topologies/house5.gml"), "--json"]
    assert json.loads(call(capsys, *house))["name"] == "house5.gml"
    uniform = json.loads(call(capsys, *house, "--weights", "uniform"))
    assert (uniform["n"], uniform["weights"]) == (5, "uniform")
    assert not uniform["doubly_stochastic"]


@pytest.mark.slow
def test_topology_draws_a_picture(capsys, place):
    said = call(capsys, "topology", "ring", "-n", "6", "--plot", "ring.png")
    assert (place / "ring.png").read_bytes().startswith(b"\x89PNG")
    assert said.endswith("drawn to ring.png\n")


@pytest.mark.slow
def test_json_stays_json_beside_a_picture(capsys, place):
    said = call(capsys, "topology", "ring", "-n", "6", "--json", "--plot", "ring.png")
    assert json.loads(said)["name"] == "ring"
    assert (place / "ring.png").exists()


def test_a_failed_worker_exits_with_1(capsys, place, monkeypatch):
    def fail(*_, **__):
        raise WorkerError("worker 2 [on node a] died at step 7")

    monkeypatch.setattr("decentral.engines.runner.execute", fail)
    said = call(capsys, "run", "good.yaml", code=1)
    assert said == "error: worker 2 [on node a] died at step 7\n"  # brackets are no markup


def test_compare_reads_a_config_from_a_pipe(capsys, tmp_path):
    output, given = os.pipe()
    with open(given, "w") as pipe:
        pipe.write(
            "{task: {name: quadratic}, optimizer: {name: sgd, lr: 0.1}, workers: 2, steps: 2,"
            " algorithm: {name: local_sgd, period: 1}, engine: sim, compare: {seeds: 1},"
            " network: {compute_ms: 2}}"
        )
    with open(output):
        said = call(capsys, "compare", f"/dev/fd/{output}", "--out", str(tmp_path), "--no-figures")
    assert "written to" in said
