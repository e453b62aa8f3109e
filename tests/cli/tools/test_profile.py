"""What `decentral profile` makes of its measurements. No test here takes a time."""

import itertools
import json
import os
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch

from decentral.algorithms.outer_advice import outer_settings
from decentral.cli.tools.plan import worth
from decentral.cli.tools.plan.advice import DDP_BUCKET_BYTES, Codec
from decentral.cli.tools.plan.worth import Range
from decentral.cli.tools.profile import codec as codec_timing
from decentral.cli.tools.profile.files import Files
from decentral.cli.tools.profile.link import link_of
from decentral.cli.tools.profile.measurements import Link, Loop, Measurements
from decentral.cli.tools.profile.show import as_json, left_behind, report
from decentral.cli.tools.profile.timing import (
    UNTIMED,
    local_steps_to_time,
    machines_of,
    steps_to_time,
    typical,
)
from decentral.cli.tools.profile.verdict import decide
from decentral.errors import UserError
from decentral.topology.timing.clock import Clock

# An average of 5 MB takes 0.2 s between two machines, and one with 2 bits 12.5 ms.
CODECS = tuple(Codec(bits, 5_000_000 * bits // 32, 0.005) for bits in (8, 4, 2, 1))
SLOW = Measurements(
    Loop("plain", 3000), 2, 1, "cpu", 5_000_000, 0.32, 1, (0.11, 0.12), 0, Link(0.0, 0.2), CODECS
)
FAST = Link(0.05, 20.0)  # 2.1 ms
FAR = replace(SLOW, ddp_s=0.45, link=Link(60.0, 0.2))


def said(measured):
    return " ".join(report(measured, decide(measured)).split())


def steps_of(measured):
    """Return the seconds of a step with 8, 4, 2 and 1 bits, and with DiLoCo."""
    return [option.step_s for option in decide(measured).remedies]


def test_a_step_with_each_remedy_by_hand():
    quantized = [0.12 + 0.005 + 0.2 * bits / 32 for bits in (8, 4, 2, 1)]
    # 0.2 s in 10 steps would be more than a tenth of a step, in 20 steps it is less.
    assert steps_of(SLOW) == pytest.approx([*quantized, 0.12 + 0.2 / 20])
    options = decide(SLOW).remedies[-1].candidate.options
    assert options == {"period": 20, **outer_settings(150, 2)._asdict()}
    # Three machines have two exchanges, each with a third of the gradient for two others.
    three = replace(SLOW, machines=3, local_s=(0.12,) * 3, link=Link(1.0, 0.2))
    assert steps_of(three)[2] == pytest.approx(0.125 + 2 * (0.001 + 0.0125 * 2 / 3))
    assert steps_of(replace(SLOW, processes=4))[2] == pytest.approx(0.125 + 0.0125 / 4)
    assert steps_of(replace(SLOW, averages=3))[2] == pytest.approx(0.12 + 3 * 0.0175)
    assert steps_of(FAR)[2] >= 0.125 + 0.12 + 0.0125, "a message waits for a round trip"


def test_the_backward_pass_hides_what_it_hides_of_ddp_but_never_the_last_bucket():
    size = 10 * DDP_BUCKET_BYTES  # 10 s on this link, and 0.625 s with 2 bits
    link, codecs = Link(0.0, size * 8e-10), (Codec(2, size // 16, 0.0),)
    large = replace(SLOW, size=size, link=link, codecs=codecs, local_s=(3.0, 3.0))
    for hidden_s, waiting_s in (0.0, 0.625), (0.5, 0.125), (2.0, 0.0625):
        assert steps_of(replace(large, ddp_s=13 - hidden_s))[0] == pytest.approx(3 + waiting_s)


def test_the_advice_is_in_time_to_the_same_loss(monkeypatch):
    monkeypatch.setattr(worth, "WORTH_OF_TWO", Range(1.25, 1.8))
    monkeypatch.setitem(worth.KEPT, 4, Range(0.75, 1.0))
    option = decide(SLOW).remedies[1]
    assert option.time_over_ddp == pytest.approx((0.15 / 0.32, 0.15 / 0.32 * 1.8 / 1.6))
    assert option.time_over_one == pytest.approx((0.15 / 0.11 / 1.8, 0.15 / 0.11 / 1.1875))
    for text in (
        "waiting 200 ms, 62% of the step",
        "the link 200 Mbit/s",
        "time to reach the same loss step time (DDP = 100%) (one machine = 100%)",
        "DDP 320 ms 100% 160 to 230%",
        "4 bits 150 ms 47 to 53% 76 to 110%",
        "estimates come from small models",
    ):
        assert text in said(SLOW)


@pytest.mark.parametrize(
    ("changes", "method", "bits"),
    [
        ({"ddp_s": 0.16, "link": Link(0.0, 1.0)}, "parallel_sgd", 8),
        ({"ddp_s": 0.22, "link": Link(0.0, 0.4)}, "parallel_sgd", 4),
        ({"ddp_s": 0.62, "link": Link(0.0, 0.08), "loop": Loop("plain", 100)}, "parallel_sgd", 2),
        ({"ddp_s": 4.1, "link": Link(0.0, 0.01), "diloco_refusal": "ZeRO"}, "parallel_sgd", 1),
        ({"ddp_s": 4.1, "link": Link(0.0, 0.01)}, "diloco", None),  # a very thin link
        ({"ddp_s": FAR.ddp_s, "link": FAR.link}, "diloco", None),
        ({"codecs": tuple(codec._replace(seconds=0.15) for codec in CODECS)}, "diloco", None),
    ],
)
def test_the_mildest_remedy_that_removes_most_of_the_waiting_is_chosen(changes, method, bits):
    candidate = decide(replace(SLOW, **changes)).advice.candidate
    assert (candidate.method, candidate.bits) == (method, bits)


def test_one_machine_comes_first_if_it_is_likely_to_be_as_good():
    short = replace(SLOW, loop=Loop("plain", 100), ddp_s=2, link=Link(0.0, 0.02))
    assert said(short).startswith("One machine alone is likely to be as good or better")
    assert said(replace(SLOW, ddp_s=0.12, link=FAST)).startswith("2 machines with one process")


@pytest.mark.parametrize(
    ("kind", "need"),
    [
        ("plain", "`optimizer.average(ema.shadow_params)` for diffusers"),
        ("accelerate", "accelerator.save_state and load_state on every process"),
        ("transformers", "A moving average (EMA) or an export in your own callback"),
    ],
)
def test_with_diloco_it_says_what_the_script_needs(kind, need):
    text = said(replace(FAR, loop=Loop(kind, 3000)))
    assert need in text
    assert "20 MB more memory" in text
    assert "EMA" not in said(replace(SLOW, loop=Loop(kind, 3000)))


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"ddp_s": 0.14}, "no problem. Sending less would gain little"),  # DDP hides the link
        ({"ddp_s": 0.11}, "waiting 0 ms"),
        ({"link": Link(95.0, 20.0), "diloco_refusal": "ZeRO"}, "although it waits"),
        ({"link": FAST}, "The link is faster than this waiting"),
        ({"ddp_s": 0.004, "local_s": (0.001, 0.001), "link": FAST}, "no problem"),
        ({"machines": 1, "processes": 2}, "there is no network between these processes"),
    ],
)
def test_ddp_stays_if_little_is_to_gain(changes, why):
    measured = replace(SLOW, **changes)
    assert as_json(measured, decide(measured))["advice"] is None
    assert "Keep DDP" in said(measured)
    assert why in said(measured)
    assert "import decentral" not in said(measured)


@pytest.mark.parametrize(
    ("changes", "note"),
    [
        ({"averages": 4}, "no_sync"),
        ({"collectives": 3, "link": Link(2.0, 0.2)}, "communicates 3 times in each step"),
        ({"collectives": 1, "ddp_s": 0.13}, "communicates once in each step"),
        ({"local_s": (0.05, 0.12)}, "worker 1 computes a step in 120 ms"),
        ({"loop": Loop("plain"), "codecs": ()}, "profile --steps"),
        ({"diloco_refusal": "it has ZeRO"}, "cannot train this script: it has ZeRO"),
    ],
)
def test_what_limits_the_result_is_said(changes, note):
    assert note in said(replace(SLOW, **changes))
    assert note not in said(replace(SLOW, collectives=1))


def test_a_fast_link_is_too_slow_for_many_averages_in_a_step():
    assert decide(replace(SLOW, link=FAST, averages=64)).advice is not None


def test_the_link_is_that_of_all_processes_of_a_machine():
    assert "the link 800 Mbit/s" in said(replace(SLOW, processes=4))


@pytest.mark.slow
def test_the_codec_is_timed_on_a_sample_of_a_large_model(monkeypatch):
    monkeypatch.setattr(codec_timing, "MAX_SAMPLE_SIZE", 1000)
    ticks = itertools.count()
    monkeypatch.setattr(codec_timing, "now", lambda _: next(ticks))
    codecs = codec_timing.measure_codecs([(40,), (4000, 128), ()], 2, torch.device("cpu"))
    assert [(c.bits, c.size) for c in codecs] == [
        (b, 82 + 4000 * (16 * b + 3)) for b in (8, 4, 2, 1)
    ]
    assert codecs[0].seconds == pytest.approx(512_041 / (40 + 8 * 128))


@pytest.mark.parametrize(("measured", "count"), [(SLOW, 2), (FAR, 3)])
def test_the_json_has_the_lines_that_are_printed(measured, count):
    advice = json.loads(json.dumps(as_json(measured, decide(measured))))["advice"]
    assert advice["speed_up"] == measured.ddp_s / advice["step_s"]
    lines = [line for change in advice["changes"] for line in change["lines"]]
    assert len(lines) == count
    assert all(f"\n    {line}\n" in report(measured, decide(measured)) + "\n" for line in lines)


@pytest.mark.parametrize("workers", [2, 3, 5])
@pytest.mark.parametrize(("least_s", "is_far"), [(0.002, False), (0.06, True)])
def test_on_the_measured_link_the_clock_takes_the_measured_time(workers, least_s, is_far):
    link = link_of(workers, least_s, 40_000_000, 2.5, is_far)
    clock = Clock(np.zeros(workers), link.latency_ms * 1e-3, link.bandwidth_gbps * 1e9 / 8)
    assert clock.all_reduce_s(0) == pytest.approx(least_s)
    assert clock.all_reduce_s(40_000_000) == pytest.approx(2.5)
    assert link_of(workers, 0.002, 40, 0.0019).bandwidth_gbps > 0


def test_a_step_with_an_evaluation_does_not_count_but_a_long_batch_does():
    assert typical([1, 1, 2.5, 40, 1.5]) == 1.5


def test_as_many_steps_are_timed_as_time_and_training_allow():
    assert [steps_to_time(s, None) for s in (0.01, 1.5, 60)] == [30, 10, 3]
    assert steps_to_time(0.01, UNTIMED + 11) == 5
    cases = (0.01, None), (0.01, 9000), (0.3, 9000), (0.01, UNTIMED + 110), (9, 9000)
    assert [local_steps_to_time(*case, 30) for case in cases] == [30, 150, 50, 40, 30]


def test_machines_need_equal_numbers_of_ranks_that_follow_each_other():
    assert machines_of([*"aaabbb"]) == (2, 3)
    for names in "aab", "abab":
        with pytest.raises(UserError, match="--nproc_per_node"):
            machines_of([*names])


def test_the_files_that_a_script_touches_are_named_and_none_is_lost(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("old").mkdir()
    for name in "best.pt", "last.pt", "log.txt", "data.txt", "gone.txt", "notes.txt", "old/model":
        Path(name).write_text("from a real training")
    files = Files()
    with files.watching():
        Path("data.txt").read_text()
        with open("log.txt", "a") as log:
            log.write("step 1")
        torch.save(1, f="best.pt")
        torch.save(2, f="best.pt")
        Path("notes.txt").write_text("")
        torch.save(1, "last.tmp")
        os.replace("last.tmp", "last.pt")
        safetensors.torch.save_file({"x": torch.ones(1)}, "model.safetensors")
        Path("lock").write_text("")
        os.remove("lock")
        os.remove("gone.txt")
        shutil.rmtree("old")
        os.mkdir("scratch")
        shutil.rmtree("scratch")
    Path("later.txt").write_text("")
    assert left_behind(files, 7).splitlines()[-4:] == [
        "  created: model.safetensors",
        "  changed: best.pt, last.pt, log.txt, notes.txt",
        "  removed: gone.txt, old",
        f"  earlier versions: {files.backup.name}",
    ]
    copies = [path for path in files.backup.rglob("*") if path.is_file()]
    assert {str(p.relative_to(files.backup).with_suffix("")): p.read_text() for p in copies} == (
        dict.fromkeys(
            ["best.pt", "last.pt", "gone.txt", "notes.txt", "old/model"], "from a real training"
        )
    )


def test_a_checkpoint_that_is_rotated_away_has_a_backup(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.save("real", "last.pt")
    files = Files()
    with files.watching():
        for step in range(2):
            os.replace("last.pt", "previous.pt")
            torch.save(step, "last.pt")
    assert torch.load(files.backup / "last.pt.bak") == "real"


def test_a_cleanup_of_the_script_does_not_remove_the_backup(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("epoch9.ckpt").write_text("real")
    files = Files()
    with files.watching():
        for epoch in range(2):
            for path in [*Path().rglob("*.ckpt")]:
                path.unlink()
            Path(f"epoch{epoch}.ckpt").write_text("new")
        (copy,) = Path().rglob("epoch9*")
        with pytest.raises(PermissionError, match="give the script a new output folder"):
            copy.unlink()
    assert copy.read_text() == "real"


def test_a_small_file_that_is_rewritten_in_place_has_a_backup(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(f"{Files.__module__}.MAX_EDITED_BYTES", 0)
    monkeypatch.setattr(f"{Files.__module__}.SMALL_BYTES", 5)
    Path("history").write_text("real")
    Path("samples").write_text("too large")
    files = Files()
    with files.watching(), open("samples", "r+"):
        open("history", "a").close()
        with open("history", "r+") as history:
            history.write("new!")
    assert {path.name: path.read_text() for path in files.backup.iterdir()} == {
        "history.bak": "real"
    }


@pytest.mark.parametrize(("processes", "copies"), [(0, 2), (1, 0)])
def test_memory_mapped_data_are_not_copied_without_limit(processes, copies, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(f"{Files.__module__}.MAX_EDITED_BYTES", 8)
    monkeypatch.setattr(f"{Files.__module__}.SMALL_BYTES", 1)
    for name in "abcde":
        Path(name).write_text("data")
    loader = torch.utils.data.DataLoader(
        "abcde",
        collate_fn=lambda names: int(np.memmap(names[0])[0]),
        num_workers=processes,
        multiprocessing_context="fork" if processes else None,
    )
    with Files().watching():
        assert [*loader, *loader] == [ord("d")] * 10
    assert len([*Path().rglob("*.bak")]) == copies


def test_a_script_that_only_creates_files_needs_no_backup(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data.txt").write_text("only read")
    files = Files()
    assert left_behind(files, 7) == ""
    with files.watching():
        for n in [*range(9), *range(9)]:
            os.makedirs(f"step-{n % 2}", exist_ok=True)
            Path(f"step-{n % 2}/{n}").write_text("new")
        with tempfile.NamedTemporaryFile(dir=".", delete=False) as file:
            file.write(b"new")
        os.replace(file.name, "step-0/0")
    assert left_behind(files, None).endswith("created: files in step-0, files in step-1")
