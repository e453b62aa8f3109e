"""What sites do on a bad day, each fault at a chosen moment of simulated time."""

from collections import deque

import pytest
import torch

from decentral import Bucket
from decentral.errors import StorageError
from decentral.records.storage import Damaged
from decentral.sites import costs, history
from decentral.sites.claims import Claims, block_size
from decentral.sites.files import RUN, create
from decentral.sites.manifests import Order
from decentral.sites.simulated.simulated_store import remove
from tests.helpers.site_schedules import SIZE, Killed, World

MODEL = 8 * SIZE  # bytes


def failing(kinds, word="", fault="fails"):
    return lambda kind, name: fault if kind in kinds and word in name else None


def told(process, words):
    return sum(words in text for text in process.said)


def test_a_round_closes_as_soon_as_all_living_sites_have_written():
    world = World(Bucket("", grace_s=1000), period=10)
    for step_s in (1, 1, 3):
        world.start(100, step_s=step_s, link_s=0.01)
    [closed] = world.go(14).rounds()  # the slow site joins in after its fourth step
    assert [each.steps for each in closed.counted] == [10, 10, 4]


def slow_line(size):
    """Pieces of the model take 20 s, and small files do not."""
    return 20.0 if size == MODEL else 0.05


def test_rounds_wait_for_a_slow_line_as_long_as_it_needs():
    world = World(period=5, spread=0.0)
    world.start(1000), (slow := world.start(1000, link_s=slow_line))
    world.go(600)
    rounds = world.sites_of_rounds()
    since = rounds[rounds.index("01") :]  # it has joined, and caught up
    assert since == ["01"] * len(since)
    assert len(since) > 8
    assert slow.site.standing.trouble is None


def test_a_site_that_a_grace_shuts_out_says_so_again_and_again_and_ends_with_an_error():
    world = World(Bucket("", grace_s=0.5, patience_s=100), period=10)
    world.start(2000)
    slow = world.start(400, at_s=1)
    world.go(2)
    slow.store.link_s = lambda size: 12.0 if size == MODEL else 0.05
    slow.store.fault = failing(["create"], ".comes", "fails")
    world.go()
    assert told(slow, "not counted") + told(slow, "has counted for") + told(slow, "given up") >= 3
    assert slow.status == "failed"
    assert world.newest()[1] == 0


def test_a_site_that_is_killed_while_it_uploads_holds_a_round_for_some_heartbeats():
    world = World(period=5)
    stays, killed = world.start(1000), world.start(1000)
    killed.store.fault = failing(["create"], "gradient-0", "kill")
    assert world.go(30).rounds() == []
    assert killed.status == "killed"
    assert world.go(60).sites_of_rounds()[:2] == ["0", "0"]
    assert stays.said == []


def test_a_site_trains_on_through_an_outage_and_loses_nothing():
    world = World(period=5)
    site = world.start(300)
    world.go(20)
    site.store.fault = failing(["get", "create", "put", "names"])
    world.go(200)
    assert told(site, "trains on, and tries again") == 1
    assert told(site, "No work of this site has counted") >= 3
    site.store.fault = failing([])
    world.go().check()
    assert (site.status, world.newest()[0]) == ("ended", 300)


def test_the_loop_says_so_while_a_request_hangs():
    world = World(period=5)
    process = world.start(100)

    def hangs(kind, name):
        for _ in range(100):  # seconds, in each of which the loop takes a step
            process.store.now += 1
            process.site.watch()

    world.go(20)
    process.store.fault = hangs
    process.site.beat()
    assert told(process, "does not answer") >= 3


def test_a_site_whose_keys_may_only_read_ends_with_the_reason():
    world = World(Bucket("", patience_s=50), period=5)
    site = world.start(40)
    world.go(20)
    site.store.fault = failing(["create", "put"])
    world.go()
    assert site.status == "failed"
    assert "Check the connection and the keys" in site.error
    assert site.x[0] == 40


@pytest.mark.parametrize("others", [0, 1, 2])
def test_an_outlier_is_left_out_and_named_also_if_it_is_alone(others):
    world = World(period=5)
    first = world.start(20)
    stay = [world.start(200) for _ in range(others)]
    wild = world.start(30, at_s=60, gain=100.0)
    world.go().check()
    assert first.status == "ended"
    assert world.newest()[wild.number] == 0
    assert told(wild, "was left out") >= 3
    assert all(told(each, f"leaves out {wild.label}") == 1 for each in stay)
    assert wild.status == "failed"
    assert wild.x[wild.number] > 0, "it keeps its own model"


def test_large_steps_count_if_most_sites_take_them_or_the_schedule_has_raised_the_rate():
    for sites, lr, counts in ((2, 0.1, True), (1, 10.0, True), (1, 0.1, False)):
        world = World(Bucket("", quorum=sites, delay=0), period=5)
        processes = [world.start(100) for _ in range(sites)]
        for process in processes:
            process.later = 100.0, lr
        world.go()
        assert all(not closed.left_out for closed in world.rounds()) == counts


def test_sixteen_sites_read_thirty_models_in_a_round():
    world = World(Bucket("", quorum=16, delay=0), period=5, places=(0, 16))
    processes, read = [world.start(5) for _ in range(16)], []
    for process in processes:
        process.store.fault = lambda kind, name: read.append(name) if kind == "get" else None
    world.go().check()
    assert sum("/gradient-" in name or "/mean-" in name for name in read) == 30


@pytest.mark.parametrize("fault", ["kill", "damage"])
def test_another_site_merges_if_the_first_fails(fault):
    world = World(Bucket("", quorum=4, delay=0), period=5)
    processes = [world.start(5) for _ in range(4)]
    first = []

    def befall(process, kind, name):
        if kind == "create" and name.endswith("mean-0") and not first:
            first.append(process)
            if fault == "kill":
                raise Killed
            world.store.put(name, b"other bytes")

    for process in processes:
        process.store.fault = lambda *request, process=process: befall(process, *request)
    world.go().check()
    assert first
    assert [p.status for p in processes if p not in first] == ["ended"] * 3
    assert world.newest()[:4].tolist() == [1.25] * 4


def test_requests_cost_what_a_plan_says_and_little():
    """Four sites for two hours, with rounds of five minutes whose transfers take 10 s."""
    world = World(period=60)
    link_s = lambda size: 10.0 if size == MODEL else 0.05  # noqa: E731
    processes = [world.start(10**6, step_s=5.0, link_s=link_s) for _ in range(4)]
    world.go(7200)
    paid = sum(costs.DOLLARS[kind] * n for p in processes for kind, n in p.store.requests.items())
    planned = costs.dollars_for_requests(4, 7200, len(world.rounds()), SIZE, has_merger=True)
    assert planned == pytest.approx(paid, rel=0.15)
    assert paid / 4 * 12 < 0.15  # of one site in a day


def test_a_site_that_waits_for_a_quorum_says_so_and_pays_little():
    world = World(Bucket("", quorum=2, delay=0), period=5)
    site = world.start(100, step_s=30.0)
    world.go(7200)
    assert told(site, "too few others have contributed to round 1") > 100
    assert 12 * sum(costs.DOLLARS[kind] * n for kind, n in site.store.requests.items()) < 0.15


def test_the_last_site_contributes_although_those_that_have_ended_are_missing_from_the_quorum():
    world = World(Bucket("", quorum=2), period=5)
    processes = [world.start(steps) for steps in (10, 40)]
    world.go().check()
    assert [each.status for each in processes] == ["ended"] * 2
    alone = World(Bucket("", quorum=2), period=5)
    site = alone.start(10)
    alone.go()
    assert "too few others" in site.error


def test_old_files_are_removed_and_fewer_models_stay_the_older_they_are():
    world = World(Bucket("", delay=0), period=1)
    world.start(205, link_s=0.3)
    files = world.go().files()
    assert files.models() == [0, 80, 120, 140, 160, 170, 180, 190, 200, 205]
    assert len(world.store.names(f"{files.folder}/states")) == 10
    assert world.store.names(f"{files.folder}/work") == [f"{n:06}" for n in range(190, 205)]
    assert len(world.rounds()) == 205
    [fragment] = world.fragments()
    for number in (0, 120, 193):
        assert history.restore(files, fragment, number).steps == fragment.phi[0] == number
    with pytest.raises(Damaged, match="is missing"):
        history.restore(files, fragment, 121)


def test_a_site_that_was_away_for_long_takes_the_newest_model_and_says_what_it_gives_up():
    world = World(period=2)
    world.start(600), (laptop := world.start(100))
    world.go(20)
    laptop.asleep_until = 400
    world.go().check()
    assert (told(laptop, "given up"), laptop.status) == (1, "ended")


def test_all_sites_follow_a_rollback():
    world = World(period=4, places=(0, 1, SIZE), outer="diloco")
    processes = [world.start(60) for _ in range(2)]
    world.go(40)
    for number, fragment in enumerate(world.fragments()):
        head = history.restore(world.files(number), fragment, 2)
        after = history.roll_back(world.files(number), fragment, head, "a" * 12)
        world.go(world.now + 3)
        assert world.models[number, after] == world.models[number, 2]
        assert world.rounds(number)[after - 1].head.steps == head.steps
    world.go()
    assert all(told(each, "gone back to round 2") and each.status == "ended" for each in processes)
    assert world.newest().tolist() == pytest.approx(
        [x for n in (0, 1) for x in world.models[n, len(world.rounds(n))]]
    )


@pytest.mark.parametrize("damage", ["remove", "cut", "change"])
@pytest.mark.parametrize(
    "file", ["rounds/0/000001/closed.json", f"work/000001/{1:012x}/gradient-0"]
)
def test_nobody_joins_with_an_older_or_a_wrong_model(file, damage):
    world = World(period=3)
    site = world.start(100)
    world.go(20)
    site.status, name = "killed", f"{world.files().folder}/{file}"
    content = world.store.get(name, 10**6)
    if damage == "remove":
        remove(world.folders, name)
    else:
        world.store.put(name, content[:-1] if damage == "cut" else b"x" + content[1:])
    late = world.start(1)
    world.go()
    assert "000001" in late.error


def test_a_damaged_model_gives_way_to_an_older_one_and_the_rounds_since(caplog):
    world = World(Bucket("", delay=0), period=1)
    world.start(23, link_s=0.3)
    files = world.go().files()
    world.store.put(f"{files.state(files.model(23).folder)}/outer_model-0", bytes(MODEL))
    assert world.newest()[0] == 23
    assert "is not what was written" in caplog.text


def test_a_site_notices_that_its_run_was_removed_or_replaced():
    for replaces in (False, True):
        world = World(Bucket("", patience_s=30), period=5)
        site = world.start(100)
        world.go(20)
        world.folders.clear()
        if replaces:
            create(world.store, RUN, world.run.model_copy(update={"id": "e" * 12}))
        world.go()
        assert "has been emptied" in site.error


def test_two_sites_with_one_label_are_two_sites():
    world = World(Bucket("", quorum=2, delay=0), period=5)
    world.start(10, label="gpu"), world.start(10, label="gpu")
    world.go().check()
    assert world.newest()[:2].tolist() == [5, 5]


def test_no_block_of_data_is_claimed_twice_whatever_fails():
    world = World()
    stores = [world.start(0).store for _ in range(3)]
    sites = [
        Claims(s, "run", f"{n}", 100, Order(seed=n, block=4), print) for n, s in enumerate(stores)
    ]
    for store in stores:
        store.fault = lambda *_: world.draws.choice([None, None, None, None, "fails", "lost"])
    for _ in range(1500):
        try:
            world.draws.choice(sites).advance()
        except StorageError:
            continue
    blocks = [block for site in sites for block in site.blocks]
    assert len(blocks) == len({*blocks}) > 200
    assert len({site.order for site in sites}) == 1


def test_rounds_go_on_while_a_loop_needs_blocks_faster_than_they_can_be_claimed():
    world = World(period=5)
    process = world.start(100)
    site = world.go(2).processes[0].site
    site.claims = Claims(process.store, "run", site.id, 100, Order(seed=0, block=1), print)
    site.claims.blocks = deque(maxlen=0)  # each is used up at once
    assert len(world.go(60).rounds()) > 5


def test_a_block_has_the_samples_of_a_period_unless_the_data_is_small():
    assert [block_size(samples, 8, 100) for samples in (None, 10**6, 5120, 10)] == [800, 800, 80, 8]


def test_the_run_ends_for_all_with_one_model_when_it_has_its_steps():
    world = World(period=10, total_steps=200)
    processes = [world.start(10**6, step_s=step_s) for step_s in (1, 2, 5)]
    world.go()
    assert 200 <= world.rounds()[-1].head.steps < 240
    for process in processes:
        assert process.status == "ended"
        assert torch.equal(process.site.rounds[0].fragment.phi, world.newest())


def pause_after(process, steps, pause_s):
    """Let the loop pause once, as for an evaluation. The site's other threads keep running."""
    usual_s = process.step_s

    def end_pause():
        process.step_s = usual_s

    def begin_pause():
        if process.site.steps + 1 == steps:
            process.step_s = pause_s
            process.world.at(process.world.now, process, end_pause)

    process.before_step = begin_pause


@pytest.mark.parametrize("own_steps", [10**6, 2], ids=["between steps", "after its last step"])
@pytest.mark.parametrize("total_steps", [60, 160], ids=["few rounds behind", "far behind"])
def test_a_site_that_pauses_while_the_run_ends_gets_the_final_model(total_steps, own_steps):
    world = World(period=4, total_steps=total_steps)
    world.start(10**6)
    paused = world.start(own_steps)
    pause_after(paused, 2, pause_s=200.0)
    world.go().check()
    assert (paused.status, paused.error) == ("ended", None)
    while not paused.site.may_leave:  # as `optimizer.close()` waits
        paused.site.advance()
        paused.site.exchange()
    assert torch.equal(paused.site.rounds[0].fragment.phi, world.newest())
    assert told(paused, "too late") == 0
    assert told(paused, "given up") == (total_steps == 160)


@pytest.mark.slow
@pytest.mark.parametrize("slow_part", ["steps", "link"])
def test_a_pause_does_not_excuse_a_site_that_is_too_slow(slow_part):
    world = World(Bucket("", grace_s=0.5), period=4, total_steps=300)
    world.start(10**6)
    slow = world.start(10**6, **{"step_s": 9.0} if slow_part == "steps" else {"link_s": slow_line})
    pause_after(slow, 2, pause_s=60.0)
    world.go()
    assert slow.status == "failed"
    assert "use a longer period or a codec" in slow.error
