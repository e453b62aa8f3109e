"""What a tool advises is run: only the advised keys differ, and bytes and time are as it said.

`doctor` advises no keys of a config. test_profile_scripts.py runs the code that `profile` prints.
"""

import json
import shlex

import networkx as nx
import pytest
import torch
import yaml

import decentral
from decentral.cli.tools import measure
from decentral.cli.tools.plan import search
from decentral.cli.tools.plan.advice import Codec
from decentral.cli.tools.plan.candidates import Candidate
from decentral.cli.tools.profile.measurements import Link, Loop, Measurements
from decentral.cli.tools.profile.show import as_json
from decentral.cli.tools.profile.verdict import decide
from decentral.config.reading import load, parse_overrides
from tests.helpers.command_line import call
from tests.helpers.in_process import InProcess

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("place")]

SHAPE = 30, 1024
PARAMETERS = 30 * 1024


def linear(workers, seed, batch_norm=False):
    model = torch.nn.Sequential(torch.nn.Linear(SHAPE[1], SHAPE[0], bias=False))
    if batch_norm:
        model.append(torch.nn.BatchNorm1d(SHAPE[0]))
    data = torch.randn(32 * workers, SHAPE[1]), torch.zeros(32 * workers, SHAPE[0])
    return decentral.Task(model, torch.nn.functional.mse_loss, data)


LINEAR = {"task": linear, "optimizer": {"name": "sgd", "lr": 0.01}}


def cost_of_step(config, steps, **keys):
    """Return the seconds and a worker's bytes in a step, over `steps` steps after as many."""
    config = load(config, {"steps": 2 * steps, "record.every": steps, **keys})
    added = decentral.run(config).metrics[["sim_time_s", "bytes_sent"]].diff().iloc[-1] / steps
    return added.sim_time_s, added.bytes_sent / config.workers


def printed(capsys, line):
    return json.loads(call(capsys, *shlex.split(line), "--json"))


FAR = f"--period 4 --parameters {PARAMETERS} --latency-ms 20 --bandwidth-gbps 10"
FAR_NETWORK = {"latency_ms": 20, "bandwidth_gbps": 10, "compute_ms": 100}


@pytest.mark.parametrize("name", ["one_peer_exponential", "house5"])
def test_each_method_takes_the_time_that_topology_says(name, capsys):
    config = LINEAR | {"workers": 5, "topology": name, "network": FAR_NETWORK}
    scales = decentral.topology.build(5, name).graphs[0].nodes(data="compute_scale", default=1)
    compute_s = 0.1 * max(scale for _, scale in scales)
    for method, cost in printed(capsys, f"topology {name} -n 5 {FAR}")["step_cost_s"].items():
        options = {"period": 4} if method in ("local_sgd", "gossip_pga") else {}
        step_s, _ = cost_of_step(config, 12, algorithm={"name": method, **options})
        assert step_s - compute_s == pytest.approx(cost), method


def test_the_list_of_topologies_has_the_time_and_the_bytes_of_runs(capsys):
    listed = printed(capsys, f"topology --workers 5 {FAR}")
    rows = {row["name"]: row for row in listed["topologies"]}
    config = LINEAR | {"workers": 5, "network": FAR_NETWORK}
    for row, keys in (
        (listed["all_reduce"], {"algorithm": "parallel_sgd"}),
        (rows["ring"], {"algorithm": {"name": "gossip_pga", "period": 4}, "topology": "ring"}),
    ):
        expected = 0.1 + row["step_s"], row["step_bytes"]
        assert cost_of_step(config, 4, **keys) == pytest.approx(expected)


@pytest.mark.parametrize(("gbps", "limited"), [(10, ["gossip_sgd"]), (0.1, [])])
def test_topology_and_plan_say_where_the_window_of_tcp_limits(gbps, limited, capsys):
    link = f"--workers 32 --parameters 25.5e6 --latency-ms 20 --bandwidth-gbps {gbps}"
    methods = printed(capsys, f"topology ring {link}")["tcp_limited"]
    assert [method for method in methods if method != "gossip_pga"] == limited
    plan = "plan --compute-ms 100 --method gossip_sgd --topology ring"
    for command in "topology", "topology ring", plan:
        assert ("TCP's window" in call(capsys, *f"{command} {link}".split())) == bool(limited)


def test_the_keys_of_measure_change_only_the_clock(capsys, monkeypatch):
    cluster = nx.complete_graph(4)
    cluster.graph.update(compute_ms=3.0, all_reduce_gbps=0.004)
    nx.set_node_attributes(cluster, 1.0, "compute_scale")
    nx.set_edge_attributes(cluster, 0.1, "latency_ms")
    nx.set_edge_attributes(cluster, 0.008, "bandwidth_gbps")  # a byte takes a microsecond
    monkeypatch.setattr(measure, "measure", lambda config, seconds: cluster)
    line = call(capsys, "measure", "good.yaml", "--out", "my cluster.gml").splitlines()[-1]
    plain = load("good.yaml", {"algorithm": "gossip_sgd"})
    advised = load(plain, parse_overrides(shlex.split(line)))
    assert advised.known(["network"]) == plain.known(["network"])
    step_s, sent = cost_of_step(advised, 2)
    assert sent == cost_of_step(plain, 2)[1]
    assert step_s == pytest.approx(3.1e-3 + sent * 1e-6)


def test_each_remedy_takes_the_time_that_profile_says():
    size = Candidate("parallel_sgd", bits=4).sent_bytes((SHAPE,), torch.float32, 2)
    link, codecs = Link(0.1, 0.01), (Codec(4, size, 0.005),)
    measured = Measurements(
        Loop("plain", 100), 2, 1, "cpu", 4 * PARAMETERS, 0.12, 1, (0.01, 0.01), 0, link, codecs
    )
    network = {"latency_ms": 0.1, "bandwidth_gbps": 0.01, "compute_ms": 10, "codec_ms": 5}
    _, quantized, diloco = as_json(measured, decide(measured))["compared"]
    for row in quantized, diloco:
        algorithm = {"name": row["method"], **row["options"]}
        step_s, _ = cost_of_step(LINEAR, 10, workers=2, network=network, algorithm=algorithm)
        assert step_s == pytest.approx(row["step_s"])


PLAN = (
    "plan -n 3 --latency-ms 0.1 --bandwidth-gbps 0.01 --compute-ms 5 --period 4 --write best.yaml"
)
OWN = (
    "task=digits epochs=2 seed=7 record.every=3 task.partition=dirichlet lr_schedule=cosine"
    " task.partition.alpha=1 'optimizer={name: adamw, lr: 0.01}'"
)


@pytest.mark.parametrize("trials", ["", "--target accuracy=0.3 --max-steps 23 --seeds 1"])
def test_plan_writes_the_users_config_with_the_chosen_keys(trials, capsys, place, monkeypatch):
    monkeypatch.setattr(search, "Processes", lambda jobs, threads: InProcess())
    said = printed(capsys, f"{PLAN} --task digits --method local_sgd {OWN} {trials}")
    written = yaml.safe_load((place / "best.yaml").read_text())
    chosen = {key: written[key] for key in ("workers", "algorithm", "network")}
    assert load("best.yaml") == load(chosen, parse_overrides(shlex.split(OWN)))
    metrics = decentral.run("best.yaml", record={"every": 5, "evaluate_every": 5}).metrics
    assert (said["work"]["steps"], said["work"]["data"]) == (metrics.step.max(), "non_iid")
    if trials:
        reached = metrics[metrics.eval_accuracy >= 0.3].iloc[0]
        assert reached.sim_time_s == pytest.approx(said["search"]["found"][0]["time_s"])


@pytest.mark.parametrize(
    "words",
    [
        "--method gossip_pga --topology ring task.batch_norm=true",
        "--method parallel_sgd task.batch_norm=true",
        "--method local_sgd --dtype bfloat16 --codec-ms 1000",
    ],
)
def test_a_written_config_has_the_time_and_the_bytes_of_its_plan(words, capsys):
    best = printed(capsys, f"{PLAN} --task {__name__}:linear --lr 0.01 {words}")["estimates"][0]
    expected = best["step_s"], best["bytes_per_worker_and_step"]
    assert cost_of_step("best.yaml", 4) == pytest.approx(expected)


def test_plan_leaves_out_a_method_that_the_config_forbids(capsys):
    words = "--method ad_psgd --method local_sgd gradient.accumulate=2"
    words += " norm_test.tolerance=1 norm_test.max_accumulate=4"
    rows = printed(capsys, f"{PLAN} --task digits {words}")["estimates"]
    assert {row["method"] for row in rows} == {"local_sgd"}


def test_plan_takes_the_names_of_shipped_graphs(capsys):
    words = "--parameters 1e6 --compute-ms 5 --method gossip_sgd"
    said = printed(capsys, f"plan --cluster abilene --topology abilene {words}")
    assert said["estimates"][0]["beta"] == printed(capsys, "topology abilene")["beta"]
