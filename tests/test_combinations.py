"""What does not go together is refused, and what is taken trains.

A rule of validation.py without a row in `REFUSED` or `REFUSED_BY_WRAP` fails a test.
"""

import ast
import inspect
import re

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.data import DataLoader

import decentral
from decentral import UserError
from decentral import topology as topologies
from decentral.algorithms import OUTER, PRESETS, SCHEDULES, typical, validation
from decentral.algorithms.selection import choose_algorithm, choose_topology
from decentral.algorithms.validation import method_errors, refuse
from decentral.config.reading import load
from decentral.network.codecs.compression import WIRE
from decentral.training.asynchronous import AsynchronousRule
from tests.helpers.harness import Quadratic, run
from tests.helpers.processes import run_on_ranks

RING = {"name": "ring"}
PATH = {"name": "path", "weights": "lazy"}  # all methods take it
EVERY = {"name": "every", "period": 8}

# Refused combinations.

SGD, ADAMW = {"name": "sgd", "lr": 0.1}, {"name": "adamw", "lr": 1e-3}
TWO = {"optimizer": {"matrices": {"name": "muon", "lr": 0.02}, "others": ADAMW}}
CONTROL, SLOWMO, INT8 = {"name": "consensus_control"}, {"name": "slowmo"}, {"name": "int8"}
GROUPS = {"period": 8, "group_period": 2, "groups": 2}
HIERARCHICAL = {"name": "hierarchical", **GROUPS}
CHOCO = {"consensus_step": 0.4, "compression": {"name": "top_k", "fraction": 0.5}}
EXCLUDE = {"optimizer.weight_decay_exclude": "norms_and_biases"}
ONE_CYCLE = {"name": "one_cycle", "max_lr": 0.1, "total_steps": 50}
CYCLIC = {"name": "cyclic", "base_lr": 0.01, "max_lr": 0.1}
NORM_TEST = {"norm_test": {"tolerance": 1.0, "max_accumulate": 4}}
FLOAT16 = {"gradient.autocast": "float16"}
TRACE = {"every": 5, "trace": {}}


def gossip(name="gossip_sgd", *, topology=RING, **options):
    return {"algorithm": {"name": name, **options}, "topology": topology}


def method(name, **options):
    return gossip(name, topology=None, **options)


def fault(kind, **options):
    return gossip() | {"faults": [{"kind": kind, **options}]}


def task(module=None, loss=nn.functional.cross_entropy, train=None, **options):
    train = train or (torch.ones(64, 2), torch.zeros(64, dtype=torch.long))
    return {"task": decentral.Task(module or nn.Linear(2, 2), loss, train, **options)}


KILL, JOIN = ({"kind": kind, "worker": 1, "step": 5} for kind in ("kill", "join"))
CHURN = fault("churn", leave=0.1, **{"return": 0.2})
LOSE, DELAY = fault("lose", probability=0.1), fault("delay", probability=0.1, steps=2)
SHARED = {"engine": "ray", "ray.processes_per_worker": 2}
WHOLE = SHARED | {"ray.fsdp": False}
BY_SPEED = method("diloco", period=8) | {"pace": "by_speed"}
OVER = method("diloco", period=8) | {"over": {"quorum": 2}}
BY_SAMPLES, HALF = {"weighting": "samples"}, method("diloco", period=8) | {"participation": 0.5}
RECIPE = method("local_sgd", period=8, ddp_recipe=True)
FULL = {"task.sampling": "full", "task.batch_size": None}
STREAM = task(train=decentral.Stream(lambda *_: [(torch.ones(2), torch.tensor(0))] * 8))
SAMPLED = task(train=DataLoader([(torch.ones(2), 0)] * 64, 2, sampler=range(32)))

REFUSED = {
    "task: before_step needs steps": gossip("ad_psgd") | task(before_step=print),
    "task: after_step gets one model": gossip("dpa", steps=50) | task(after_step=print),
    "buffers: cannot be averaged": fault("delay", probability=0.5, steps=1)
    | gossip("gasloc", period=4, delay=1)
    | task(nn.BatchNorm1d(2)),
    "gradient.autocast: float16 skips .* gradient_tracking": gossip("gradient_tracking") | FLOAT16,
    "optimizer.name: workers that may overflow": {"optimizer": SGD | {"name": "nadam"}} | FLOAT16,
    "record.metric_for_best_model: needs evaluations": {
        "record": {"metric_for_best_model": "loss"}
    },
    "record.evaluations: cannot be combined": {"record": {"evaluations": 3, "evaluate_every": 2}},
    "record.greater_is_better: needs": {"record.greater_is_better": True},
    "optimizer.param_groups: need whole.*ray.fsdp=false": SHARED
    | {"optimizer.param_groups": [{"params": "*"}]},
    "task: the parameters of its loss": SHARED | task(loss=nn.Bilinear(2, 2, 1)),
    "algorithm.ddp_recipe: does not work with another schedule": gossip(
        ddp_recipe=True, schedule=EVERY
    ),
    "algorithm.ddp_recipe: does not work with an outer": RECIPE | {"algorithm.outer": SLOWMO},
    "algorithm.ddp_recipe: does not work with pace": RECIPE | {"pace": "by_speed"},
    "algorithm.ddp_recipe: sites": RECIPE | {"over": {"quorum": 2}},
    "norm_test: changes the batch": RECIPE | NORM_TEST,
    "participation: does not work with algorithm.ddp_recipe": RECIPE | {"participation": 0.5},
    # The parts of a method, and what it needs.
    "algorithm.gossip_period: noloco exchanges every": gossip("noloco", gossip_period=1),
    "algorithm.gossip_period: local_sgd must": method("local_sgd", period=4, gossip_period=2),
    "algorithm.gossip_period: ad_psgd must": gossip("ad_psgd", gossip_period=2),
    "algorithm.gossip_period: decentlam must": gossip("decentlam", gossip_period=2),
    "algorithm.clip_changes: gossip_sgd takes no global": gossip(clip_changes=3.0),
    "algorithm.clip_changes: noloco takes no global": gossip("noloco", clip_changes=3.0),
    "algorithm.clip_changes: needs whole": SHARED | method("diloco", clip_changes=3.0),
    "algorithm.groups: .* which is 4; got 9": method("hierarchical_sgd", **GROUPS | {"groups": 9}),
    "algorithm.schedule.groups: must be at most": gossip(schedule=HIERARCHICAL | {"groups": 9}),
    "algorithm.schedule: ad_psgd has no groups": gossip("ad_psgd", schedule=HIERARCHICAL),
    "algorithm.schedule: consensus control does not work with d2": gossip("d2", schedule=CONTROL),
    "algorithm.schedule: consensus .* parallel_sgd": method("parallel_sgd", schedule=CONTROL),
    "algorithm.schedule: noloco .* its momentum could": gossip("noloco", schedule=EVERY),
    "algorithm.schedule: parallel_sgd .* all workers": method("parallel_sgd", schedule=EVERY),
    "algorithm.schedule: zo_sgd .* all workers exchange": method("zo_sgd", schedule=EVERY),
    "algorithm.schedule: streaming_diloco .* own": method("streaming_diloco", schedule=EVERY),
    "algorithm.outer: d2 takes no outer optimizer": gossip("d2", outer=SLOWMO),
    "algorithm.outer: .* algorithm.schedule={name: every, period: 8}": gossip(outer=SLOWMO),
    "algorithm.wire: local_sgd takes no wire": method("local_sgd", period=4, wire=INT8),
    "algorithm.wire: relay_sgd takes no wire": gossip("relay_sgd", wire=INT8, topology=PATH),
    "algorithm.wire: ad_psgd takes no wire": gossip("ad_psgd", wire=INT8),
    "algorithm.wire: cbo takes no wire": gossip("cbo", neighbours=True, wire=INT8),
    "optimizer: qg_dsgdm needs one learning rate": TWO | gossip("qg_dsgdm"),
    "optimizer: slowmo needs one learning rate": TWO | method("slowmo", period=4),
    "optimizer: streaming_diloco needs one": TWO | method("streaming_diloco", outer=SLOWMO),
    "optimizer: cbo uses no gradient and": method("cbo") | {"optimizer": ADAMW},
    "optimizer: qg_dsgdm has .* set optimizer": gossip("qg_dsgdm") | {"optimizer.momentum": 0.9},
    "topology: gossip_sgd needs a topology; set topology.name": method("gossip_sgd"),
    "algorithm.schedule: proxskip works only": method("proxskip", probability=0.1, schedule=EVERY),
    # Bits and overlap.
    "algorithm.wire: diloco .* set bits to": method("diloco", wire=INT8),
    "algorithm.wire: bits already": gossip("gossip_pga", period=4, bits=2, wire=INT8),
    "algorithm.bits: .* use gossip_pga with bits, or choco_sgd": gossip(bits=2),
    "algorithm.bits: replaces compression": gossip("choco_sgd", bits=2, **CHOCO),
    "algorithm.bits: .* streaming_diloco with bits": method("sparseloco", bits=2),
    "algorithm.bits: .* use local_sgd or diloco": method("fedprox", period=4, bits=2),
    "algorithm.bits: consensus control": gossip("consensus_control", bits=2),
    "algorithm.bits: requires all workers": HALF | {"algorithm.bits": 2},
    "algorithm.bits: does not apply to sites": OVER | {"algorithm.bits": 2},
    "algorithm.overlap: sites": OVER | method("local_sgd", period=4, overlap=True),
    "algorithm.overlap: gossip_cta always": gossip("gossip_cta", overlap=True),
    "algorithm.overlap: noloco has the option delay": gossip("noloco", overlap=True),
    "algorithm.overlap: .* use streaming_diloco": method("diloco", overlap=True),
    "algorithm.overlap: parallel_sgd needs each": method("parallel_sgd", overlap=True),
    "algorithm.clip_changes: waits": method("local_sgd", period=4, overlap=True, clip_changes=3.0),
    "faults.0: algorithm.overlap requires": DELAY | gossip(overlap=True),
    "network.overlap: contradicts": gossip(overlap=True) | {"network.overlap": False},
    # Weights by samples, and workers that are drawn.
    "weighting: cbo only compares losses": method("cbo") | BY_SAMPLES,
    "weighting: .* algorithm.clip_changes": gossip("gossip_pga", period=4, clip_changes=3.0)
    | BY_SAMPLES,
    "weighting: does not work with over": OVER | BY_SAMPLES,
    "weighting: does not work with norm_test": method("parallel_sgd") | BY_SAMPLES | NORM_TEST,
    "weighting: the number of samples in a": method("parallel_sgd") | BY_SAMPLES | STREAM,
    "participation: proxskip needs all workers": HALF | method("proxskip", probability=0.2),
    "participation: qsr needs all workers, or": HALF | method("qsr", base_period=2, alpha=0.1),
    "participation: gossip_pga needs all workers": HALF | gossip("gossip_pga", period=4),
    "participation: does not work with pace": HALF | {"pace": "by_speed"},
    "participation: .* algorithm.clip_changes": HALF | {"algorithm.clip_changes": 3.0},
    "optimizer.name: workers that may be idle": HALF | {"optimizer.name": "rprop"},
    "record.train_samples: does not work with a stream": STREAM | {"record.train_samples": 5},
    "record.train_samples: the gap": {"task": "quadratic", "record.train_samples": 5},
    # The optimizer.
    "optimizer.fused: .* dtype: bfloat16": {"optimizer.fused": True, "dtype": "bfloat16"},
    "lr_schedule.max_lr: needs one value for each": TWO | {"lr_schedule": ONE_CYCLE},
    "lr_schedule.name: plateau needs common": gossip("ad_psgd") | {"lr_schedule": "plateau"},
    "lr_schedule.name: plateau needs evaluations": {"lr_schedule": "plateau", "record": {}},
    "lr_schedule.name: cyclic would give all": TWO | {"lr_schedule": CYCLIC},
    # The gradient.
    "task.batch_size: with task.sampling=full": FULL | {"task.batch_size": 32},
    "norm_test: with task.sampling=full": FULL | NORM_TEST,
    "gradient.accumulate: with task.sampling=full": FULL | {"gradient.accumulate": 2},
    "ray.processes_per_worker: with task.sampling=full": FULL | SHARED,
    "scale_lr: requires a batch": FULL | {"scale_lr": {"rule": "linear", "reference_batch": 8}},
    "norm_test: .* common step, and zo_sgd": method("zo_sgd") | NORM_TEST,
    "norm_test: .* common step, and ad_psgd": gossip("ad_psgd") | NORM_TEST,
    "norm_test.every: dpa_1g computes no": gossip("dpa_1g", steps=50)
    | NORM_TEST
    | {"norm_test.every": 600},
    "gradient.accumulate: the norm test needs at least 2": NORM_TEST,
    "gradient.mean_over: the norm test": NORM_TEST
    | {"gradient": {"mean_over": "targets", "accumulate": 2}},
    "gradient.mean_over: algorithm.clip_changes": method("parallel_sgd", clip_changes=3)
    | {"gradient.mean_over": "targets"},
    "norm_test.max_accumulate: .* which is 8; got 4": NORM_TEST | {"gradient.accumulate": 8},
    "gradient.clip_norm: the norm test does not": NORM_TEST
    | {"gradient": {"accumulate": 2, "clip_norm": 1.0}},
    "gradient.clip_norm: zo_sgd does not": method("zo_sgd") | {"gradient.clip_norm": 1.0},
    "gradient.autocast: .* float64": {"gradient.autocast": "bfloat16", "dtype": "float64"},
    "dtype: bfloat16 is not precise enough": method("zo_sgd") | {"dtype": "bfloat16"},
    # Other sections.
    "engine: launch means that this run calls digits": {"engine": "launch"},
    "diagnostics: measures nothing; add": {"diagnostics.every": 5},
    "ema: needs common steps .* none with ad_psgd": gossip("ad_psgd") | {"ema": 0.9},
    "workers: .* cannot change with ad_psgd": gossip("ad_psgd") | {"min_workers": 2},
    "sim.device: this machine has no CUDA": {"sim.device": "cuda"},
    "ray.sizes: only the workers of": {"ray.sizes": [1, 1, 1, 2]},
    "ray.backend: nccl requires a whole GPU": SHARED | {"ray.backend": "nccl"},
    "ray.cpu_workers: needs GPUs for the other": {"ray.cpu_workers": 1},
    "ray.cpu_workers: .* which is 4; got 4": {"ray": {"cpu_workers": 4, "gpus_per_worker": 1}},
    "ray.cpu_workers: cannot be used when the number of workers may change": {
        "ray": {"cpu_workers": 1, "gpus_per_worker": 1},
        "min_workers": 2,
    },
    "min_workers: must be at most workers, which is 4; got 6": {"min_workers": 6},
    # Workers that skip steps.
    "pace: in parallel_sgd workers exchange": BY_SPEED | method("parallel_sgd"),
    "pace: in gossip_sgd workers exchange": BY_SPEED | gossip(),
    "pace: scaffold needs the gradients": BY_SPEED | method("scaffold", period=4),
    "pace: in ad_psgd workers exchange": BY_SPEED | gossip("ad_psgd"),
    "pace: consensus_control": BY_SPEED | gossip("consensus_control", gossip_period=2),
    "norm_test: needs workers that skip no": BY_SPEED | NORM_TEST | {"gradient.accumulate": 2},
    "optimizer.name: workers of unequal pace": BY_SPEED | {"optimizer.name": "nadam"},
    # Workers that exchange through a bucket.
    "over: gossip_sgd cannot": OVER | gossip(topology=None) | {"topology": RING},
    "algorithm.outer: slowmo needs the": OVER | method("streaming_diloco", outer=SLOWMO),
    "algorithm.delay: with a bucket": OVER | method("streaming_diloco", delay=5),
    "over: only the simulator": OVER | {"engine": "ray"},
    "over.quorum: must be at most workers, which is 4; got 5": OVER | {"over.quorum": 5},
    # Processes that share the model of a worker.
    "algorithm.name: ad_psgd needs a whole model": SHARED | gossip("ad_psgd"),
    "task: `evaluate` needs a whole model": SHARED | task(evaluate=print),
    "algorithm.name: isoloco needs whole matrices": SHARED | method("isoloco"),
    "optimizer.matrices: needs whole matrices": SHARED | TWO,
    "optimizer.name: lamb needs whole .* set ray.fsdp=false": SHARED
    | {"optimizer": {"name": "lamb", "lr": 0.1}},
    "optimizer.weight_decay_exclude: needs whole parameters": SHARED | EXCLUDE,
    "diagnostics: need a whole model in each": SHARED | {"diagnostics": TRACE},
    "buffers: recalibrate needs a whole model": SHARED | {"buffers": "recalibrate"},
    "task.batch_size: 2 processes cannot share a batch of 7": SHARED | {"task.batch_size": 7},
    "ray.gpus_per_worker: must be 0, or 2 .*; got 1": SHARED | {"ray.gpus_per_worker": 1},
    "task: its loss or a metric takes the model itself": SHARED
    | task(loss=lambda model, batch: model(batch[0]).mean()),
    "task.model: no parameter has a row for each": WHOLE | task(nn.Linear(2, 1)),
    "task.model: max_norm of the layer 0": WHOLE
    | task(nn.Sequential(nn.Embedding(2, 2, max_norm=1))),
    "task.model: the layer 0 takes its statistics.*ray.fsdp=false": SHARED
    | task(nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 2))),
    # The data.
    "task.validation: the stream of .* remove": STREAM | {"task.validation": 0.1},
    "task.partition: the stream of .* remove": STREAM | {"task.partition": {"kind": "iid"}},
    "task.sampling: does not work with a stream": STREAM | {"task.sampling": "replacement"},
    "task.sampling: the loader's sampler": SAMPLED | {"task.sampling": "replacement"},
    "weighting: all workers draw from the loader's sampler": SAMPLED | BY_SAMPLES,
    "buffers: does not work with a stream": STREAM | {"buffers": "recalibrate"},
    "diagnostics: does not work with a stream": STREAM | {"diagnostics": TRACE},
    "ray.readers: does not work with a stream": STREAM | {"ray.readers": 2},
    "task: the task's metrics .error. need samples": task(metrics={"error": nn.functional.l1_loss}),
    # Faults.
    "faults.0.worker: must be one of the workers 0 to 3; got 4": fault("kill", worker=4, step=2),
    "faults.0.worker: .* got 9": fault("slow", worker=9, factor=2.0),
    "faults.0.link: must be one of the workers 0 to 3; got 7": fault("cut", link=[7, 0]),
    "faults.0.link: a link connects two different": fault("cut", link=[2, 2]),
    "faults.0.link: .* none between 0 and 2": fault("cut", link=[0, 2]),
    "faults.2: worker 1 .* only once .* faults.0 is": {"faults": [KILL, KILL | {"step": 6}, JOIN]},
    "faults.0: workers cannot leave or join": gossip("ad_psgd") | {"faults": [KILL]},
    "faults.0: workers .* remove the fault join": gossip("ad_psgd") | {"faults": [JOIN]},
    "faults.0: workers .* remove the fault churn": CHURN | gossip("a2cid2"),
    "faults.0: only the simulator has the fault churn": CHURN | {"engine": "ray"},
    "faults.0: only the simulator has the fault delay": DELAY | {"engine": "ray"},
    "faults.0: .* local_sgd sends none": LOSE | method("local_sgd", period=4),
    "faults.0: choco_sgd goes wrong if messages are lost": LOSE | gossip("choco_sgd", **CHOCO),
    "faults.0: relay_sgd goes wrong": LOSE | gossip("relay_sgd", topology=PATH),
    "faults.0: ad_psgd goes wrong": fault("cut", link=[0, 1]) | gossip("ad_psgd"),
    "faults.0: sgp goes wrong if messages are late": DELAY | gossip("sgp"),
}

FREE = {"train_mode": True}  # as in the package schedulefree
REFUSED_BY_WRAP = {
    "algorithm.name: in ad_psgd workers exchange while": ("ad_psgd", {}),
    "algorithm.name: zo_sgd chooses the point": ("zo_sgd", {}),
    "algorithm.name: dpa chooses the point": ("dpa", {"steps": 100}),
    "algorithm.name: diloco does more than average": ("diloco", {"group": FREE}),
    "algorithm.bits: .* schedule-free": ("local_sgd", {"group": FREE, "period": 4, "bits": 2}),
    "algorithm.outer: .* set schedule={": ("gossip_sgd", {"outer": SLOWMO}),
    "optimizer: decentlam .* give wrap": ("decentlam", {"group": {"momentum": 0.9}}),
    'topology: gossip_sgd .* topology="ring"': ("gossip_sgd", {"topology": None}),
    "outer_device: gossip_sgd has no outer": ("gossip_sgd", {"outer_device": "cpu"}),
    "pace: in parallel_sgd workers exchange": ("parallel_sgd", {"pace": "by_speed"}),
    "ddp_warmup: must be a number of steps": ("gossip_sgd", {"ddp_recipe": True}),
    "pace: needs a method": ("gossip_sgd", {"pace": "by_speed", "gossip_period": 2}),
    "over: gossip_sgd cannot": ("gossip_sgd", {"over": "memory://run"}),
    "topology: does not apply to sites": ("diloco", {"over": "memory://run"}),
    "pace: sites do not wait": (
        "diloco",
        {"over": "memory://run", "topology": None, "pace": "by_speed"},
    ),
    "clip_changes: needs whole": (
        "diloco",
        {"clip_changes": 3.0, "mesh": "of two that share a model"},
    ),
    "mesh: isoloco needs whole matrices": ("isoloco", {"mesh": "of two that share a model"}),
}


def refused_by_wrap(rank):
    """What is said, by the keys of REFUSED_BY_WRAP."""
    said, mesh = {}, init_device_mesh("cpu", (2, 1), mesh_dim_names=("part", "worker"))["worker"]
    for error, (name, options) in REFUSED_BY_WRAP.items():
        options = {"topology": "ring"} | options | ({"mesh": mesh} if "mesh" in options else {})
        model = nn.Linear(2, 2)
        group = {"params": model.parameters(), **options.pop("group", {})}
        with pytest.raises(UserError) as refused:
            decentral.wrap(model, torch.optim.SGD([group], lr=0.1), name, **options)
        said[error] = str(refused.value)
    return said


@pytest.mark.slow
def test_what_does_not_go_together_is_refused(quick, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    said = run_on_ranks(2, refused_by_wrap)[0]
    for error, changes in REFUSED.items():
        with pytest.raises(UserError) as refused:
            decentral.run(quick | {"optimizer": SGD, "dtype": "float32"}, **changes)
        said[error] = str(refused.value)
    assert {error: text for error, text in said.items() if not re.match(error, text)} == {}

    for node in ast.walk(ast.parse(inspect.getsource(validation))):
        if isinstance(node, ast.Yield):
            error = "".join(
                re.escape(part.value) if isinstance(part, ast.Constant) else ".*"
                for part in getattr(node.value, "values", [node.value])  # of an f-string
            )
            assert any(re.match(error, text) for text in said.values()), f"test {error}"


# Combinations of parts that are taken.

WORKERS, STEPS = 8, 100
OPTIONS = {"zo_sgd": {"directions": 2}}  # 10 take five times as long


def named(table):
    return [{"name": name} | typical(make) for name, make in table.items()]


def combinations():
    """Pairs of parts of the algorithm, and a topology."""
    yield {}, PATH
    yield {"gossip_period": 4}, PATH
    yield from (({"schedule": schedule}, PATH) for schedule in named(SCHEDULES))
    yield from (({"outer": outer}, PATH) for outer in named(OUTER))
    yield from (({"outer": outer, "schedule": EVERY}, PATH) for outer in named(OUTER))
    yield from (({"wire": wire}, PATH) for wire in named(WIRE))
    for name in topologies.GENERATORS:
        if topologies.build(WORKERS, name).period > 1:
            yield {}, {"name": name}


def farthest(name, parts, topology):
    """Train, and return the largest parameter at the end, relative to the farthest optimum.

    Raises UserError if a run would be refused.
    """
    config = {
        "workers": WORKERS,
        "steps": STEPS,
        "task": {"name": "quadratic", "batch_size": 1},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": {"name": name} | typical(PRESETS[name]) | OPTIONS.get(name, {}) | parts,
        "topology": topology,
        "network": {"compute_ms": 1},
        "engine": "sim",
    }
    checked = load(config)
    algorithm = choose_algorithm(checked)
    refuse(method_errors(checked, algorithm))
    mixing = choose_topology(checked, algorithm)
    if isinstance(algorithm.rule, AsynchronousRule):
        return float(
            max(p.detach().abs().max() for p in decentral.run(config).model.parameters())
        )  # optimum: about 1
    problem = Quadratic(WORKERS)
    replica = run(algorithm, problem, STEPS, mixing)
    return float(replica.x.abs().max() / problem.c.abs().max())


def plain(name):
    return PRESETS[name](**typical(PRESETS[name]))


@pytest.mark.system
@pytest.mark.parametrize("name", PRESETS)
@pytest.mark.nightly_except("gossip_pga", "diloco")
def test_a_method_with_another_part_is_refused_or_stays_bounded(name):
    far = {}
    for parts, topology in combinations():
        if topology != PATH and not plain(name).needs_topology:
            continue  # it sends nothing along one
        try:
            far[str((parts, topology))] = farthest(name, parts, topology)
        except UserError:
            assert parts or topology != PATH, "the method as it is must be taken"
    assert {pair: x for pair, x in far.items() if not x < 3} == {}
