"""What is wrong with a cluster is said by name, with its remedy; and nothing where all is well.

On hosts whose packets are dropped, and on one that is cut off: test_launch.py.
"""

import dataclasses
import itertools
import json
import os
import socket

import pytest
from typer.testing import CliRunner

from decentral.cli import app
from decentral.cli.tools.doctor import probes
from decentral.cli.tools.doctor.findings import Finding, findings
from decentral.cli.tools.doctor.probes import ClockOffset, Node, ProbeResults, clock
from decentral.config.schema import RayConfig
from decentral.network.tcp.sockets import why_unreachable
from decentral.topology.timing.tcp import USUAL_BUFFER

A, B, C = ADDRESSES = ("10.0.0.1", "10.0.0.2", "10.0.0.3")
VERSIONS: dict[str, str | None] = {"python": "3.11.7", "torch": "2.13.0", "ray": "2.60.0"}
VERSIONS |= {"decentral": "0.1.0", "numpy": "2.1", "networkx": "3.4"}
CARDS = {"gpus": ("H100", "H100"), "ray_gpus": 2.0, "nccl": "2.27.3"}


def node_at(address: str, host: str) -> Node:
    """A node without GPUs, with the usual settings of TCP."""
    return Node(
        host,
        (address,),
        "eth0",
        VERSIONS,
        gpus=(),
        ray_gpus=0.0,
        nccl=None,
        cuda_error=None,
        send_buffer=USUAL_BUFFER,
        receive_buffer=USUAL_BUFFER,
        slows_when_idle=True,
        has_compiler=True,
    )


def results_of(nodes: dict[str, Node]) -> ProbeResults:
    """Results without any measurements or failures."""
    return ProbeResults(nodes, {}, {}, {}, {}, {}, {})


def seen(**changes) -> ProbeResults:
    """Three nodes that are well, but for changes to the fields of B."""
    nodes = {address: node_at(address, f"node{i}") for i, address in enumerate(ADDRESSES)}
    nodes[B] = dataclasses.replace(nodes[B], **changes)
    return dataclasses.replace(
        results_of(nodes),
        clocks=dict.fromkeys(ADDRESSES, ClockOffset(0.1, 0.01)),
        links=dict.fromkeys(itertools.combinations(ADDRESSES, 2), (1e-4, 1e8)),
    )


def with_cards(**changes) -> ProbeResults:
    made = seen()
    nodes = {address: dataclasses.replace(node, **CARDS) for address, node in made.nodes.items()}
    nodes[B] = dataclasses.replace(nodes[B], **changes)
    return dataclasses.replace(made, nodes=nodes)


@pytest.mark.parametrize("well", [seen(), with_cards(), results_of({A: seen().nodes[A]})])
def test_of_a_cluster_that_is_well_there_is_nothing_to_say(well):
    assert findings(well) == []


DROPPED = {(B, C): "timed out", (C, B): "timed out"}
FAR = "[Errno 113] No route to host"
WRONG = {
    "a node that does not answer": (
        dataclasses.replace(seen(), silent={"10.0.0.4": "nothing came within 60 s"}),
        "10.0.0.4",
        "does not answer: nothing came within 60 s",
        "ray start --address",
    ),
    "another torch": (
        seen(versions=VERSIONS | {"torch": "2.12.1"}),
        B,
        "has torch 2.12.1, but most nodes have 2.13.0",
        "pip install torch==2.13.0",
    ),
    "another Python": (
        seen(versions=VERSIONS | {"python": "3.10.2"}),
        B,
        "has python 3.10.2, but most nodes have 3.11.7",
        "use Python 3.11.7",
    ),
    "no decentral": (
        seen(versions=VERSIONS | {"decentral": None}),
        B,
        "has no decentral, but most nodes have 0.1.0",
        "install decentral 0.1.0 from the same source",
    ),
    "an address of no interface": (
        seen(interface=None),
        B,
        "no network interface of node1 has this address",
        "--node-ip-address",
    ),
    "an address that only its machine reaches": (
        results_of({"127.0.0.1": seen().nodes[A], B: seen().nodes[B]}),
        "127.0.0.1",
        "other nodes cannot reach this address",
        "--node-ip-address",
    ),
    "dropped packets": (
        dataclasses.replace(seen(), unreached=DROPPED),
        f"{B} and {C}",
        "cannot connect to each other: timed out",
        "all TCP ports",
    ),
    "one way only": (
        dataclasses.replace(seen(), unreached={(B, A): "[Errno 111] Connection refused"}),
        B,
        f"cannot connect to {A}: [Errno 111] Connection refused",
        f"a firewall in front of {A} refuses",
    ),
    "a node that none reaches": (
        dataclasses.replace(seen(), unreached={(A, C): FAR, (B, C): FAR}),
        f"{A}, {B}",
        f"cannot connect to {C}: {FAR}",
        f"ip route get {C}",
    ),
    "messages that do not pass": (
        dataclasses.replace(seen(), broken={(A, C): "PeerError: timed out"}),
        f"{A} and {C}",
        "connect, but cannot exchange messages: PeerError: timed out",
        "MTU",
    ),
    "fewer cards for torch than for Ray": (
        with_cards(gpus=("H100",)),
        B,
        "Ray has 2 GPUs there, but torch sees 1",
        "nvidia-smi",
    ),
    "cards that cannot be used": (
        with_cards(cuda_error="CUDA driver version is insufficient"),
        B,
        "its GPUs cannot be used: CUDA driver version is insufficient",
        "torch.version.cuda",
    ),
    "a build for other GPUs": (
        with_cards(cuda_error="CUDA error: no kernel image is available"),
        B,
        "its GPUs cannot be used: CUDA error: no kernel image is available",
        "Turing",
    ),
    "no NCCL": (with_cards(nccl=None), B, "its torch build has no NCCL", "torch build"),
    "another NCCL": (
        with_cards(nccl="2.26.0"),
        B,
        "has NCCL 2.26.0, but most nodes have 2.27.3",
        "same torch build",
    ),
    "a clock ahead": (
        dataclasses.replace(seen(), clocks={A: ClockOffset(0.0, 0.01), B: ClockOffset(3.21, 0.01)}),
        B,
        "its clock is 3.2 s ahead of",
        "chrony",
    ),
    "a clock behind": (
        dataclasses.replace(seen(), clocks={B: ClockOffset(-3.21, 0.01)}),
        B,
        "its clock is 3.2 s behind",
        "chrony",
    ),
}


@pytest.mark.parametrize("name", WRONG)
def test_what_is_wrong_is_named_with_its_remedy(name):
    broken, where, what, remedy = WRONG[name]
    (finding,) = findings(broken)
    assert finding.wrong
    assert finding.where == where
    assert what in finding.what
    assert remedy in finding.remedy


NOTES = {
    "a host name that is loopback": (
        seen(resolves_to=("127.0.1.1",)),
        "its host name, node1, resolves to 127.0.1.1",
        "nothing to do: workers use eth0",
    ),
    "a host name that is nothing": (seen(resolves_to=()), "resolves to nothing", "nothing to do"),
    "more cards than Ray has": (
        with_cards(ray_gpus=1.0),
        "Ray has 1 GPUs there, but torch sees 2",
        "--num-gpus",
    ),
}


def test_a_public_address_is_said():
    """Models may then travel through the internet, where others can read them."""
    (finding,) = findings(results_of({"192.88.99.7": seen().nodes[A]}))
    assert not finding.wrong
    assert "public address" in finding.what
    assert "--node-ip-address" in finding.remedy


@pytest.mark.parametrize("name", NOTES)
def test_what_does_no_harm_is_said_and_not_wrong(name):
    noted, what, remedy = NOTES[name]
    (finding,) = findings(noted)
    assert not finding.wrong
    assert finding.where == B
    assert what in finding.what
    assert remedy in finding.remedy


def test_a_link_much_slower_than_the_median_is_said():
    links = seen().links | {(A, C): (1e-4, 0.2e8)}
    (finding,) = findings(dataclasses.replace(seen(), links=links))
    assert not finding.wrong
    assert finding.where == f"{A} and {C}"
    assert "exchange 0.16 Gbit/s, but the median link has 0.8" in finding.what
    links[A, C] = (1e-4, 0.26e8)
    assert findings(dataclasses.replace(seen(), links=links)) == []


def far(round_trip_s: float, **changes) -> ProbeResults:
    """B and C are far from each other. A is near both, and keeps its settings."""
    made = seen()
    nodes = {a: dataclasses.replace(node, **changes) for a, node in made.nodes.items()}
    distances = {(A, B): 1e-4, (A, C): 0.02, (B, C): round_trip_s}
    return dataclasses.replace(made, nodes=nodes | {A: made.nodes[A]}, distances=distances)


def test_between_distant_nodes_the_settings_for_a_fast_connection_are_said():
    """0.6 of 4 MiB in 100 ms are 0.201 Gbit/s. 1 Gbit/s needs a buffer of 12.5 MB / 0.6, and a
    quarter more for longer round trips: 25 MiB."""
    (finding,) = findings(far(0.1))
    assert not finding.wrong
    assert finding.where == f"{B}, {C}"
    assert "100 ms" in finding.what
    assert "one connection carries 0.201 Gbit/s" in finding.what
    assert f'net.ipv4.tcp_wmem="4096 16384 {25 * 2**20}"' in finding.remedy
    assert f'net.ipv4.tcp_rmem="4096 131072 {25 * 2**20}"' in finding.remedy
    assert "net.ipv4.tcp_slow_start_after_idle=0" in finding.remedy
    assert "/etc/sysctl.d" in finding.remedy


def test_settings_that_are_large_enough_are_kept():
    large = {"send_buffer": 20 * 2**20, "receive_buffer": 32 * 2**20}
    assert findings(far(0.1, **large, slows_when_idle=False)) == []
    (finding,) = findings(far(0.1, **large))
    assert f'net.ipv4.tcp_rmem="4096 131072 {32 * 2**20}"' in finding.remedy
    assert findings(far(0.02)) == []  # one connection is enough


def test_a_missing_compiler_is_noted():
    observed = seen()
    observed.nodes[B] = dataclasses.replace(observed.nodes[B], has_compiler=False)
    (finding,) = findings(observed)
    assert (finding.where, finding.wrong) == (B, False)
    assert "g++" in finding.remedy


def test_a_clock_that_cannot_be_told_from_a_right_one_is_not_wrong():
    """The question took two seconds, and the answer may be of any moment of them."""
    assert findings(dataclasses.replace(seen(), clocks={B: ClockOffset(1.4, 1.0)})) == []


def test_the_quickest_question_tells_how_far_a_clock_is_ahead():
    """A clock 5 s ahead, and answers that take 1, .2, 2, .5 and 1 s there and as long back."""
    time_s, ways = [100.0], iter([1.0, 0.2, 2.0, 0.5, 1.0])

    def now():
        way = next(ways)
        time_s[0] += 2 * way
        return time_s[0] - way + 5 + way / 10  # it takes a little longer there than back

    told = clock(now, lambda: time_s[0])
    assert told.within_s == pytest.approx(0.2)
    assert told.ahead_s == pytest.approx(5.02)


def test_what_is_wrong_comes_first():
    found = findings(dataclasses.replace(seen(resolves_to=("127.0.1.1",)), unreached=DROPPED))
    assert [finding.wrong for finding in found] == [True, False]


def test_a_closed_port_is_refused_and_an_open_one_is_not():
    listening = socket.create_server(("127.0.0.1", 0))
    door = listening.getsockname()
    assert why_unreachable(door) is None
    listening.close()
    told = why_unreachable(door)
    assert told is not None
    assert "refused" in told


@pytest.mark.slow
def test_a_machine_that_was_ended_is_no_problem(cluster, monkeypatch):
    """Ray lists it as dead, with the reason."""
    import ray  # slow, and no other test needs it
    from ray.core.generated.common_pb2 import NodeDeathInfo  # pyright: ignore

    nodes, reasons = ray.nodes, dict(NodeDeathInfo.Reason.items())
    dead = {"Alive": False, "Resources": {}, "DeathReasonMessage": "gone"}
    gone = [
        {"NodeID": "ab" * 28, "NodeManagerAddress": name, "DeathReason": reason, **dead}
        for name, reason in reasons.items()
    ]
    monkeypatch.setattr(ray, "nodes", lambda: [*nodes(), *gone])
    silent = probes.diagnose(RayConfig(), seconds=20, timeout_s=60).silent
    assert set(silent) == {"UNSPECIFIED", "UNEXPECTED_TERMINATION"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("made", "code"), [(seen(resolves_to=("127.0.1.1",)), 0), (WRONG["no NCCL"][0], 1)]
)
def test_the_command_ends_with_0_if_nothing_is_wrong_else_with_1(made, code, monkeypatch):
    asked = []

    def diagnose(*arguments):
        print("(raylet) The node has been marked dead")  # as Ray does, whatever it is told
        asked.append(arguments)
        return made

    monkeypatch.setattr(probes, "diagnose", diagnose)
    done = CliRunner().invoke(app, ["doctor", "--address", "10.0.0.1:6379", "--timeout", "7"])
    assert done.exit_code == code
    assert asked[0][0].address == "10.0.0.1:6379"
    assert asked[0][-1] == 7
    assert ("all is well" in done.stdout) == (code == 0)
    assert B in done.stdout
    told = CliRunner().invoke(
        app, ["doctor", "configs/quickstart.yaml", "ray.address=auto", "--json"]
    )
    assert told.exit_code == code
    assert asked[1][0].address == "auto"
    result = json.loads(told.stdout)
    assert result["well"] == (code == 0)
    assert Finding(**result["findings"][0]) == findings(made)[0]
    assert set(result["nodes"]) == set(ADDRESSES)
    assert len(result["links"]) == 3


def findings_of_this_node(monkeypatch, ray_gpus, visible=None):
    """Inspect this machine as a probe does from which Ray has hidden all GPUs."""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    at_start = "ray._private.worker.global_worker.original_visible_accelerator_ids"
    monkeypatch.setattr(at_start, {"GPU": visible})
    monkeypatch.setattr(probes, "_addresses_of", lambda host: ("127.0.0.1",))
    monkeypatch.setattr(probes, "has_compiler", lambda: True)
    return findings(results_of({"127.0.0.1": probes.Probe("127.0.0.1", ray_gpus).look()}))


def test_an_old_driver_is_named(monkeypatch):
    def start(_):
        raise RuntimeError("too old")

    monkeypatch.setattr("torch.cuda.device_count", lambda: 4)
    monkeypatch.setattr("torch.cuda.get_device_name", start)
    (finding,) = findings_of_this_node(monkeypatch, 4)
    assert finding.what == "its GPUs cannot be used: too old"
    assert "update the driver" in finding.remedy


def test_the_gpu_of_a_mac_is_not_taken_for_cuda(monkeypatch):
    monkeypatch.setattr("torch.cuda.device_count", lambda: 0)
    monkeypatch.setattr("torch.backends.mps.is_built", lambda: True)
    assert not findings_of_this_node(monkeypatch, 1)


@pytest.mark.parametrize(("visible", "variable"), [(None, None), ([], ""), (["3", "1"], "3,1")])
def test_a_probe_sees_the_gpus_with_which_ray_was_started(monkeypatch, visible, variable):
    monkeypatch.setattr("torch.cuda.device_count", lambda: 0)
    findings_of_this_node(monkeypatch, 0, visible)
    assert os.environ.get("CUDA_VISIBLE_DEVICES") == variable
