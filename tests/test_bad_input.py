"""Wrong and hostile input ends with exit code 2 and one clear message, and changes no file."""

import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest
import yaml

from tests.helpers.runs import command, contents, small_config

ROOT = Path(__file__).parents[1]

# For each command: what somebody adds to it => what the error must say. The rules about
# what does not go together are in test_combinations.py.
WRONG = {
    "run good.yaml --out out": r"""
wrokers=4 => wrokers: is not a known key; did you mean workers?
record.evry=4 => did you mean record.every?
lr=0.05 => lr: is not a known key; did you mean optimizer.lr?
num_workers=4 => did you mean workers?
clip_norm=1 => did you mean gradient.clip_norm?
alpha=1 => did you mean task.partition.alpha?
name=2024 => name: must be a text; got 2024. Put it in quotes
seed=090 => seed: must be an integer; got '090'. Write it as 90
steps=1e3 => steps: must be an integer; got 1000.0. Write it as 1000
network.latency_ms=.inf => network.latency_ms: must be a finite number; got inf
checkpoint.path="''" => checkpoint.path: must be a text of 1 or more characters
ray.send_early=3 => ray.send_early: must be true or false or 'auto'; got 3
steps.every=4 => steps.every: cannot be set
steps => an override is key=value
workers=many => workers: must be an integer; got 'many'
workers=null => workers: is required
workers=0 => workers: must be greater than 0; got 0
workers='{max: 5}' => workers: must be a number, or {min: 4, max: 16}
steps=0 => steps: must be greater than 0; got 0
workers=0 steps=-1 => got 0 steps: must be greater than 0; got -1
seed=-1 => seed: must be at least 0; got -1
name=a/b => name: must be a name of only letters, digits, spaces and the characters . _ -
engine=mpi => engine: must be 'sim', 'ray' or 'launch'; got 'mpi'
dtype=float8 => dtype: must be 'float32', 'float64' or 'bfloat16'; got 'float8'
record=5 => record: must be a section of keys
network.latency_ms=fast => network.latency_ms: must be a number; got 'fast'
ray.placement=spread => ray.placement: must be 'neighbours' or 'rank'

algorithm.name=gosip_pga => did you mean 'gossip_pga'?
algorithm.name=gossip_sgd => gossip_sgd takes no option 'period', which belongs to local_sgd,
algorithm.name=gossip_sgd => To remove it: algorithm.period=null
algorithm='{name: gossip_sgd, sync_period: 8}' => no option 'sync_period'; allowed:
optimizer.name=adamw => adamw takes no option 'momentum', which belongs to
algorithm.period=0 => algorithm.period: must be greater than 0; got 0
algorithm.period=often => algorithm.period: must be an integer; got 'often'
algorithm.period=null => algorithm.period: is required
algorithm.gossip_period=0 => algorithm.gossip_period: must be greater than 0; got 0
algorithm.schedule=often => schedule: needs a name
algorithm.schedule='{name: every, period: 0}' => algorithm.schedule.period: must be
algorithm.outer='{name: slomo}' => did you mean 'slowmo'?
algorithm.wire='{name: top_k, fraction: 0.1}' => there is no wire 'top_k'
algorithm='{name: choco_sgd, consensus_step: 0.4}' => algorithm.compression: is required
algorithm='{name: choco_sgd, consensus_step: 0.4, compression: {name: top}}'
    => algorithm.compression.name: there is no compressor 'top'; did you mean 'top_k'?
algorithm='{name: qsr, base_period: 4, alpha: 0.2}' lr_schedule.name=cosine_warm_restarts
    lr_schedule.T_0=3 => lr_schedule: qsr needs a learning rate that does not rise after its warm-up

topology.name=rign => did you mean 'ring'?
topology='{name: ring, n: 8}' => topology.n: is not an option, because a topology has one node for
topology.degree=3 => ring takes no option 'degree'
topology.name=hypercube workers=6 => hypercube needs a power of two, but n is 6; use
topology.name=exponential topology.weights=metropolis => weights: uniform
topology.name=star topology.weights=uniform => gossip_pga needs a doubly stochastic W
topology.name=star topology.weights=push => gossip_pga needs a doubly stochastic W
topology.file=house5.gml => a topology needs a name or a file, but got both
topology.name=null topology.file=no.gml => topology.file: there is no topology file
topology.name=null topology.file=house5.gml => workers is 4; set workers: 5
topology.name=null topology.file=stray.edges => Its nodes are a, b, c, d, dd
network.file=stray.edges => or correct the file. Its nodes are a, b, c, d, dd
topology.name=null topology.file=latencies.txt => it is a 4 x 4 matrix, but neither
topology.name=null topology.file=apart.gml => must be connected, but it falls into 3 parts
algorithm='{name: relay_sgd}' => relay_sgd needs a tree, with n - 1 undirected links
algorithm='{name: relay_sgd}' => ring has 4 links for 4 workers; use path, star or tree
algorithm='{name: relay_sgd}' topology.name=exponential => exponential has directed links
algorithm='{name: relay_sgd}' topology.name=one_peer_exponential => the same W at every step
algorithm='{name: ad_psgd}' topology.name=exponential => ad_psgd needs undirected links
algorithm='{name: a2cid2}' topology.name=one_peer_exponential => the same W at every step
algorithm='{name: d2}' topology.name=exponential => d2 needs a symmetric W
algorithm='{name: d2}' topology.name=one_peer_exponential => the same W at every step
algorithm='{name: sgp}' topology='{name: star, weights: uniform}' => use weights: push
algorithm='{name: noloco, momentum: 0.9}' topology.name=exponential
    => use a momentum of at most 0.
algorithm='{name: decentlam}' topology.name=one_peer_exponential optimizer.momentum=null
    => with momentum 0.9 the workers of decentlam drift apart on topology one_peer_exponential

optimizer.name=sdg => did you mean 'sgd'?
optimizer.lr=-0.1 => optimizer.lr: must be at least 0
optimizer.lr=null => optimizer.lr: is required
optimizer.momentun=0.9 => did you mean 'momentum'?
optimizer.momentum=-1 => optimizer: sgd refuses
optimizer.name=lbfgs optimizer.momentum=null => lbfgs refuses
optimizer.name=torch.optim:Muon => set it as optimizer.matrices
algorithm.outer.name=lamb algorithm.outer.lr=1 => an outer optimizer must be element-wise
lr_schedule.name=stepp => did you mean 'step'?
lr_schedule.name=step => lr_schedule.milestones
lr_schedule='{name: one_cycle, max_lr: 1, total_steps: 3}' => lr_schedule: torch refuses it

task.name=digit => did you mean 'digits'?
task.batchsize=3 => did you mean 'batch_size'?
task.model.name=resnet => task.model.hidden: resnet takes no option 'hidden'
task.model.hiden=[3] => did you mean 'hidden'?
workers=4000 => every worker needs a sample, so there are at most 1437 workers
task.partition.kind=dirichlett => did you mean 'dirichlet'?
task.partition=dirichlett => did you mean 'dirichlet'?
task.partition.alpha=-1 => task.partition.alpha: must be greater than 0
task='{name: quadratic, partition: {kind: iid}}' => quadratic gives each worker its own data
task='{name: "nowhere:make"}' => task.name: cannot import 'nowhere:make'
task='{name: "mine:make"}' => task.name: mine has no function 'make'
task='{name: "mine:not_callable"}' => task.name: mine has no function
task='{name: "mine:raises"}' => mine:raises failed: OSError: no such disk
task='{name: "mine:returns_nothing"}' => must be or return a decentral.Task
task='{name: "mine:diverges"}' => the loss of mine:diverges is nan at the start
task='{name: "mine:mismatched"}' => mine:mismatched fails on its first batch
task='{name: "mine:frozen"}' => the model of mine:frozen has no parameter that trains

algorithm='{name: "nowhere:make"}'
    => algorithm.name: cannot import 'nowhere:make': No module named 'nowhere'
algorithm='{name: "mine:gossip"}' => no function 'gossip'
algorithm='{name: "mine:method", shar: 1}'
    => mine:method takes no option 'shar'; did you mean 'share'?
algorithm='{name: "mine:method", share: much}' => algorithm.share: must be a number
algorithm='{name: "mine:method", share: 2.0}'
    => mine:method failed: ArithmeticError: a share above 1
algorithm='{name: "mine:no_method"}' => must be or return a decentral.algor
algorithm='{name: "mine:silent"}' => the step rule of mine:silent must set requires
algorithm='{name: "mine:Idle"}' => the step rule of mine:Idle must define step(self, replica)
algorithm='{name: "mine:vague"}' => or 'undirected, static'; got 'symmetric'

faults=[3] => faults.0: must be a section of keys
faults='[{worker: 1}]' => faults.0.kind: is required
faults='[{kind: kil}]' => faults.0.kind: must be one of 'kill', 'join', 'cut'
faults='[{kind: kill, worker: 1}]' => faults.0.kill.step: is required
faults='[{kind: kill, worker: 1, step: -1}]' => faults.0.kill.step: must be
faults='[{kind: cut, link: [1]}]' => faults.0.cut.link: must be a list of 2 or more values
faults='[{kind: cut, link: [0, 1], strat: 3}]' => faults.0.cut.strat: is not a known key
faults='[{kind: cut, link: [0, 1], start: 3, stop: 3}]' => stop must be above start; stop is 3 and
faults='[{kind: lose, probability: 1.5}]' => faults.0.lose.probability: must be
faults='[{kind: lose, probability: 0.5, of: bits}]'
    => faults.0.lose.of: must be 'exchanges' or
faults='[{kind: slow, worker: 0, factor: 0.5}]' => faults.0.slow.factor: must be
faults='[{kind: delay, probability: 0.5, steps: 0}]' => faults.0.delay.steps: must be

loggers=[tensorbord] => did you mean 'tensorboard'
loggers='[{name: tensorboard, colour: red}]' => loggers.0.colour: tensorboard takes no option
loggers='[tensorboard, {name: tensorboard}]' => loggers.1: tensorboard is listed twice
loggers=tensorboard => loggers: must be a list
loggers=[ray] => loggers: the logger ray needs engine=ray
""",
    # What no machine can hold.
    "run small.yaml --out out": r"""
workers=1000000000 => workers: must be at most 100000
steps=1e30 => steps: must be an integer
topology.name=complete workers=100000 => a topology may have 5000000 links
topology='{name: groups, groups: 1}' workers=6400 => a topology may have 5000000 links
topology='{name: equi_dynamic, rounds: 1000000000000}' => a topology may have 5000000 links
task.batch_size=1000000000000 => task.batch_size: 4 workers in one process need more than
gradient.accumulate=1000000000000 => gradient.accumulate: must be at most
task.dim=1000000000000 => task: quadratic does not fit into memory
task.samples_per_worker=1000000000000 => task: quadratic does not fit into memory
""",
    # The checkpoint determines these keys, so a change must not be ignored.
    "run --resume crashed": r"""
engine=ray => engine: a resumed run keeps its engine
dtype=float32 => dtype: a resumed run keeps its dtype
seed=1 => seed: a resumed run keeps its seed
task.dim=5 => task.dim: a resumed run keeps its task.dim, which is 3; got 5
optimizer='{name: adam, lr: 0.1}' => optimizer.name: a resumed run keeps its
optimizer.momentum=0.5 => optimizer.momentum: a resumed run keeps its optimizer.momentum
lr_schedule='{name: step, milestones: [12]}' => lr_schedule: a resumed run keeps its
steps=4 => steps: a resumed run needs at least the 10 steps that it has taken; got 4
""",
    "run": r"""
=> name a config
no.yaml => cannot read the config no.yaml
mine.py => mine.py is not YAML
. => cannot read the config
good.yaml --out good.yaml/run => cannot write
good.yaml --out held => holds a run
good.yaml --resume held => remove CONFIG
good.yaml --speed 9 => No such option: --speed
--resume nowhere => not a run directory
--resume held => holds no checkpoint
aliases_that_multiply.yaml => a config has at most 100000 values, nested 32 deep
merges_that_multiply.yaml => its mappings have more than 100000 keys
a_value_in_itself.yaml => a config has at most 100000 values, nested 32 deep
a_list_in_itself.yaml => a config has at most 100000 values, nested 32 deep
deep_lists.yaml => nested
deep_mappings.yaml => nested
a_long_integer.yaml => is not YAML
a_long_hexadecimal.yaml => workers: an integer has at most 64 bits
no_such_day.yaml => is not YAML: month must be in 1..12
no_such_number.yaml => is not YAML
an_object.yaml => could not determine a constructor for the tag
a_long_text.yaml => topology.file: a text has at most 4096 characters
too_many_bytes.yaml => it has more than 16777216 bytes
null_bytes.yaml => it has null characters
""",
    "topology": r"""
rign -n 4 => did you mean 'ring'?
ring => topology ring needs a number of workers; set workers
no.gml => there is no topology file no.gml
ring -n 4 --period 0 => Invalid value for
ring n=8 => n: is not an option of a topology; write -n 8
ring -n 4 weights=push => write --weights push
ring -n 4 rows=2 => ring takes no option
""",
    "compare small.yaml": r"""
compare.methods='{a/b: {}}' => compare.methods.a/b: must be a name of only letters, digits, spaces
compare.one_machine=[1,x] => error: compare.one_machine.1: must be a number; got 'x'
compare.one_machine=2 => error: compare.one_machine: must be true or false or a list
""",
    "fly": "=> No such command 'fly'",
}

TEN = "[" + ", ".join(["*a{}"] * 10) + "]"
FILES = {
    "house5.gml": (ROOT / "topologies/house5.gml").read_text(),
    "stray.edges": "a b\nb c\nc d\ndd a\n",
    "latencies.txt": "0 2 3 4\n2 0 3 4\n3 3 0 4\n4 4 4 0\n",
    "apart.gml": "graph [\nnode [ id 0 ]\nnode [ id 1 ]\nnode [ id 2 ]\nnode [ id 3 ]\n"
    "edge [ source 0 target 1 ]\n]\n",
    "aliases_that_multiply.yaml": "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n"
    + "".join(f"a{i}: &a{i} {TEN.replace('{}', str(i - 1))}\n" for i in range(1, 12)),
    "merges_that_multiply.yaml": "a0: &a0 {x: 1}\n"
    + "".join(f"a{i}: &a{i} {{x{i}: 1, <<: *a{i - 1}}}\n" for i in range(1, 500)),
    "a_value_in_itself.yaml": "optimizer: &a {name: sgd, lr: *a}",
    "a_list_in_itself.yaml": "a: &a [*a]",
    "deep_lists.yaml": "a: " + "[" * 500 + "]" * 500,
    "deep_mappings.yaml": "{a: " * 500 + "1" + "}" * 500,
    "a_long_integer.yaml": "workers: " + "9" * 5000,
    "a_long_hexadecimal.yaml": "workers: 0x" + "f" * 5000,
    "no_such_day.yaml": "name: 2026-99-99",
    "no_such_number.yaml": "workers: !!int ''",
    "an_object.yaml": "name: !!python/object/apply:os.system ['exit 3']",
    "a_long_text.yaml": f"topology: {{file: {'a' * 5000}}}",
    "too_many_bytes.yaml": "#" * (2**24 + 1),
    "null_bytes.yaml": "\0\0\0a",
    "mine.py": """
import torch
from decentral import Task
from decentral.algorithms import PRESETS, Algorithm, Averaging, StepRule
from decentral.core.adapt_then_combine import AdaptThenCombine
from decentral.algorithms.schedules import Never

def raises(workers, seed):
    raise OSError("no such disk")

def returns_nothing(workers, seed):
    pass

def diverges(workers, seed):
    nan = torch.full((8, 2), float("nan"))
    return Task(torch.nn.Linear(2, 1), torch.nn.functional.mse_loss, (nan, torch.zeros(8, 1)))

def mismatched(workers, seed):
    return Task(torch.nn.Linear(3, 1), torch.nn.functional.mse_loss,
                (torch.zeros(8, 2), torch.zeros(8, 1)))

def frozen(workers, seed):
    model = torch.nn.Linear(2, 1).requires_grad_(False)
    return Task(model, torch.nn.functional.mse_loss, (torch.zeros(8, 2), torch.zeros(8, 1)))

not_callable = 3

def method(share: float = 0.5):
    if share > 1:
        raise ArithmeticError("a share above 1")
    return PRESETS["gossip_sgd"]()

def no_method():
    return "gossip"

class Silent(StepRule):
    def step(self, replica):
        pass

class Vague(AdaptThenCombine):
    requires = "symmetric"

class Idle(StepRule):
    requires = "doubly stochastic"

def silent():
    return Algorithm(Silent(), Averaging.NEIGHBOURS, Never())

def vague():
    return Algorithm(Vague(), Averaging.NEIGHBOURS, Never())
""",
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory, crashed_run):
    """A folder with good configs, a run to resume, and files that have one mistake each."""
    made = tmp_path_factory.mktemp("place")
    for name, content in FILES.items():
        (made / name).write_text(content)
    (made / "small.yaml").write_text(yaml.safe_dump(small_config()))
    (made / "held").mkdir()
    (made / "held/config.yaml").write_text(yaml.safe_dump(small_config()))
    shutil.copytree(crashed_run, made / "crashed")
    yield made
    sys.modules.pop("mine", None)


@pytest.fixture
def place(folder, monkeypatch, quick):
    """The working directory is this folder."""
    (folder / "good.yaml").write_text(yaml.safe_dump(quick))
    monkeypatch.chdir(folder)
    monkeypatch.setattr(sys, "path", list(sys.path))
    return folder


def rows():
    """Commands and what their errors say. A row may go on in the next line."""
    for begun, table in WRONG.items():
        typed = []
        for line in table.strip().splitlines():
            words, arrow, told = line.partition("=> ")
            typed += filter(None, [words.strip()])
            if arrow:
                yield f"{begun} {' '.join(typed)}".strip(), told.strip()
                typed = []


@pytest.mark.slow
@pytest.mark.parametrize(("typed", "told"), [*rows()])
def test_wrong_input_is_refused(typed, told, place):
    before = contents(place)
    code, said = command(*shlex.split(typed))
    said = " ".join(said.split())
    assert told in said
    start = r"((simulating|running) 4 workers .*? (this machine|has joined) )?"
    assert re.match(f"{start}(starting the workers on Ray )?(error|Usage): ", said)
    assert len(said) < 2000
    assert code == 2
    assert contents(place) == before


@pytest.mark.slow
def test_more_gpus_than_the_cluster_has_are_refused(cluster, place):
    told = "ray.gpus_per_worker: 4 workers x 64 GPU needed, the cluster has"
    typed = "run good.yaml engine=ray ray.gpus_per_worker=64 --out out"
    test_wrong_input_is_refused(typed, told, place)
