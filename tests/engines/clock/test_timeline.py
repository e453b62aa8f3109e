"""The timeline shows who waited for whom, in a format that trace viewers open."""

import itertools
import json

import numpy as np
import pytest

import decentral
from decentral import topology as topologies
from decentral.core.events import Event
from decentral.topology.timing.clock import Clock
from decentral.topology.timing.timeline import Timeline

SIZE = 1000  # bytes: a millisecond on a link of 1e6 bytes a second


def timeline_of(compute_s, events, overlap=False, steps=99):
    """The slices of a path of workers, links of 1 ms latency: (worker, kind, start, end) in ms."""
    timeline = Timeline(steps)
    path = topologies.build(len(compute_s), "path")
    clock = Clock(np.array(compute_s), 1e-3, 1e6, path, overlap=overlap, timeline=timeline)
    for kind, step in events:
        clock.advance(Event(kind, step, 0 if kind == "compute" else SIZE))
    return timeline


def in_ms(timeline):
    return {
        (s.worker, s.kind, round(s.start_s * 1e3, 9), round(s.end_s * 1e3, 9))
        for s in timeline.slices
    }


STEP = [("compute", 0), ("neighbours", 0)]


def test_a_stragglers_neighbour_waits_for_it_and_the_other_does_not():
    """0 - 1 - 2, where 2 computes for 10 ms. An exchange takes 1 + 2 ms: 1 has two neighbours."""
    timeline = timeline_of([1e-3, 1e-3, 10e-3], STEP)
    assert in_ms(timeline) == {
        (0, "compute", 0, 1),
        (0, "exchange", 1, 4),
        (1, "compute", 0, 1),
        (1, "wait", 1, 10),
        (1, "exchange", 10, 13),
        (2, "compute", 0, 10),
        (2, "exchange", 10, 13),
    }
    (wait,) = [s for s in timeline.slices if s.kind == "wait"]
    assert wait.facts == {"waits for worker": 2}


def test_everyone_waits_for_the_straggler_at_a_global_average():
    timeline = timeline_of([1e-3, 10e-3, 3e-3], [("compute", 0), ("everyone", 0)])
    all_reduce = 2 * (2 / 3 + 1)
    done = round(10 + all_reduce, 9)
    assert in_ms(timeline) == {
        (0, "compute", 0, 1),
        (0, "wait", 1, 10),
        (1, "compute", 0, 10),
        (2, "compute", 0, 3),
        (2, "wait", 3, 10),
        *((worker, "all-reduce", 10, done) for worker in range(3)),
    }
    waits = [s.facts for s in timeline.slices if s.kind == "wait"]
    assert waits == [{"waits for worker": 1}] * 2


def test_an_overlapped_exchange_is_drawn_beside_the_computation():
    timeline = timeline_of([1e-3, 5e-3], STEP, overlap=True)
    assert in_ms(timeline) == {
        (0, "compute", 0, 1),
        (0, "exchange", 0, 2),  # hidden: 1 + 1 ms
        (0, "exchange", 1, 2),  # what is left of it after the computing
        (1, "compute", 0, 5),
        (1, "exchange", 0, 2),
    }
    assert [s.hidden for s in timeline.slices] == [False, False, True, True, False]


def test_slices_fill_a_workers_time_without_a_gap_or_an_overlap():
    events = [(kind, step) for step in range(6) for kind in ("compute", "neighbours")]
    timeline = timeline_of([1e-3, 4e-3, 2e-3, 7e-3], [*events, ("everyone", 6)])
    for worker in range(4):
        own = [s for s in timeline.slices if s.worker == worker]
        assert own[0].start_s == 0
        for before, after in itertools.pairwise(own):
            assert after.start_s == pytest.approx(before.end_s, abs=1e-12)
    assert len({s.end_s for s in timeline.slices if s.kind == "all-reduce"}) == 1


def test_a_timeline_keeps_a_limited_number_of_steps():
    events = [("compute", step) for step in range(40, 50)]
    timeline = timeline_of([1e-3, 1e-3], events, steps=3)
    assert {s.step for s in timeline.slices} == {40, 41, 42}


@pytest.mark.slow
def test_a_run_writes_a_trace_in_the_trace_event_format(tmp_path, quick):
    out = tmp_path / "run"
    decentral.run(quick, out=out, **{"record.timeline": 4, "network.stragglers": STRAGGLERS})
    trace = json.loads((out / "timeline.json").read_text())
    assert set(trace) == {"traceEvents", "displayTimeUnit"}
    assert trace["displayTimeUnit"] in ("ms", "ns")
    spans = [e for e in trace["traceEvents"] if e["ph"] == "X"]
    names = [e for e in trace["traceEvents"] if e["ph"] == "M"]
    assert len(spans) + len(names) == len(trace["traceEvents"])
    for e in spans:
        assert set(e) == {"name", "cat", "ph", "ts", "dur", "pid", "tid", "args"}
        assert e["ts"] >= 0
        assert e["dur"] > 0
        assert e["name"] in ("compute", "wait", "exchange", "all-reduce")
    assert {e["args"]["step"] for e in spans} == {0, 1, 2, 3}
    assert {(e["name"], e["args"].get("name")) for e in names} == {
        ("process_name", "workers"),
        *(("thread_name", f"worker {i}") for i in range(4)),
        ("thread_sort_index", None),
    }
    assert {(e["pid"], e["tid"]) for e in spans} == {(0, i) for i in range(4)}
    compute = [e["dur"] for e in spans if e["name"] == "compute"]
    assert set(np.round(compute, 6)) == {2000.0, 10_000.0}  # microseconds
    waits = [e for e in spans if e["name"] == "wait"]
    assert waits
    assert all(0 <= e["args"]["waits for worker"] < 4 for e in waits)
    assert all(e["args"]["waits for worker"] != e["tid"] for e in waits)


STRAGGLERS = {"probability": 0.3, "slowdown": 5}


@pytest.mark.slow
def test_a_run_has_no_timeline_by_default(tmp_path, quick):
    decentral.run(quick, out=tmp_path / "run")
    assert not (tmp_path / "run" / "timeline.json").exists()
