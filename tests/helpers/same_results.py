"""Shows that a refactoring changes no result: python tests/helpers/same_results.py OLD [NEW]

OLD and NEW are commits; NEW is the working tree by default. Each runs in the simulator, on Ray, in
`wrap`, in `launch` and through a bucket, by the public interface alone. The hashes of records and
final weights must be equal, and so must those of options, keys and signatures. Rounding differs
between machines, so both commits run here. The hashes of a commit are kept in build/hashes.
"""

import hashlib
import inspect
import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from method_cases import ASYNCHRONOUS, CASES, CONFIG, METHODS, MLP, PLAIN_SGD

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
BEYOND_REPLAY = CONFIG | {"steps": 60, "dtype": "float32", "algorithm": "gossip_sgd"}
KILL_AND_JOIN = CONFIG | {
    "algorithm": {"name": "gossip_pga", "period": 5},
    "task": MLP,
    "on_worker_failure": "shrink",
    "faults": [{"kind": "kill", "worker": 1, "step": 4}, {"kind": "join", "worker": 1, "step": 9}],
}
FRAGMENTS = {"name": "streaming_diloco", "period": 6, "fragments": 3, "delay": 0}
THROUGH_BUCKET = {
    "diloco": {"name": "diloco", "period": 4},
    "fragments": FRAGMENTS | {"wire": {"name": "int8"}},
    "sparse": {"name": "sparseloco", "period": 4, "density": 0.4},
}
PGA = {"name": "gossip_pga", "period": 4}
# Several gradient buckets, so that `send_early` sends parts.
WIDE = CONFIG | {
    "workers": 3,
    "steps": 9,
    "dtype": "float32",
    "task": MLP | {"model": {"name": "mlp", "hidden": [300, 301, 302]}},
    "optimizer": {"name": "adamw", "lr": 0.001},
}
EARLY, LATE = ({"engine": "ray", "ray": {"send_early": each}} for each in (True, False))
AVERAGES = {
    "overlap": {"algorithm": PGA | {"overlap": True}},
    "overlap on Ray": LATE | {"algorithm": PGA | {"overlap": True}},
    "overlap with bits on Ray": LATE | {"algorithm": PGA | {"overlap": True, "bits": 4}},
    "bits on Ray": LATE | {"algorithm": PGA | {"bits": 4}},
    "early models": EARLY | {"algorithm": PGA},
    "early models with bits": EARLY | {"algorithm": PGA | {"bits": 4}},
    "early gradients": EARLY | {"algorithm": "parallel_sgd", "gradient": {"clip_norm": 0.5}},
    "quantized gradients": {"algorithm": {"name": "parallel_sgd", "bits": 4}},
    "early quantized gradients": EARLY | {"algorithm": {"name": "parallel_sgd", "bits": 4}},
    "early bits with two processes": {
        "engine": "ray",
        "workers": 2,
        "ray": {"send_early": True, "processes_per_worker": 2, "fsdp": False},
        "algorithm": PGA | {"bits": 4},
    },
}
RECIPE = PGA | {"ddp_recipe": True, "ddp_warmup": 3}
EMA_AND_RECIPE = {
    "ema": {"algorithm": PGA, "ema": 0.8},
    "ddp_recipe": {"algorithm": RECIPE, "gradient": {"clip_norm": 0.5}},
    "ddp_recipe with bits and ema": {"algorithm": RECIPE | {"bits": 4}, "ema": 0.8},
}
RUNS = {
    **{name: WIDE | keys for name, keys in AVERAGES.items()},
    **CASES,
    **{name: CONFIG | PLAIN_SGD | {"algorithm": name} for name in ASYNCHRONOUS},
    "replay": BEYOND_REPLAY | {"task": {"name": "digits"}, "workers": 8},
    "replay of many workers": BEYOND_REPLAY | {"task": {"name": "digits"}, "workers": 128},
    "convolutions": BEYOND_REPLAY
    | {"task": {"name": "digits", "model": {"name": "cnn"}}, "steps": 8},
    **{
        f"{name}{where}": WIDE | engine | keys
        for name, keys in EMA_AND_RECIPE.items()
        for where, engine in {"": {}, " on Ray": EARLY}.items()
    },
    "kill and join": KILL_AND_JOIN,
    "kill and join on Ray": KILL_AND_JOIN | {"engine": "ray"},
    **{
        f"bucket, {name}": CONFIG | {"algorithm": method, "task": MLP, "over": {}, "topology": None}
        for name, method in THROUGH_BUCKET.items()
    },
}
NOT_IN_LOOPS = ("dpa", "dpa_1g", "zo_sgd", "cbo")


def digest(*parts):
    """A hash of tensors and of plain data."""
    text = json.dumps(parts, sort_keys=True, default=lambda tensor: repr(tensor.tolist()))
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def of_run(config):
    import decentral

    result = decentral.run(config)
    records = result.metrics.drop(columns=["time_s", "samples_per_s"], errors="ignore")
    records = records.to_dict("records")
    models = [model.state_dict() for model in (result.model, result.ema_model) if model is not None]
    return digest(records, result.workers.to_dict("records"), *models)


def wrapped(method, width=5, **options):
    """A model with tensors of unequal size, and its optimizer."""
    import torch

    import decentral

    torch.manual_seed(0)
    layers = torch.nn.Linear(3, width), torch.nn.Tanh(), torch.nn.Linear(width, 7)
    model = torch.nn.Sequential(*layers, torch.nn.Linear(7, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1 / width)
    return model, decentral.wrap(model, optimizer, method, **options)


def step(model, optimizer, seed):
    import torch

    x = torch.randn(4, 3, generator=torch.Generator().manual_seed(seed))
    optimizer.zero_grad()
    loss = (model(x) - x[:, :1]).square().mean()
    loss.backward()
    optimizer.step(loss=loss)
    return loss.item()


def of_loop(rank, method, **options):
    model, optimizer = wrapped(method, **options)
    losses = [step(model, optimizer, 100 * rank + number) for number in range(12)]
    own = digest(losses, model.state_dict())
    optimizer.average()
    return digest(own, model.state_dict(), optimizer.steps)


def of_hook(rank):
    import torch

    import decentral

    torch.manual_seed(0)
    layers = torch.nn.Linear(3, 300), torch.nn.Tanh(), torch.nn.Linear(300, 1)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
    decentral.compress_gradients(model, bits=4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    for number in range(6):
        x = torch.randn(4, 3, generator=torch.Generator().manual_seed(100 * rank + number))
        optimizer.zero_grad()
        (model(x) - x[:, :1]).square().mean().backward()
        optimizer.step()
    return digest(model.state_dict())


def loops(rank, world, folder):
    """One process of the loops with `wrap`: first with the others, then as a site of its own."""
    import torch.distributed as dist

    import decentral

    found = {}
    store = dist.FileStore(f"{folder}/store", world)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=world)
    for name, (options, changes) in METHODS.items():
        if name not in NOT_IN_LOOPS:
            topology = (CONFIG | changes)["topology"]
            found[f"wrap, {name}"] = of_loop(rank, {"name": name, **options}, topology=topology)
    found["wrap, large messages"] = of_loop(rank, "gossip_sgd", topology="ring", width=70_000)
    for name, options in {"bits": {"bits": 4}, "overlap": {"overlap": True}}.items():
        found[f"wrap, {name}"] = of_loop(rank, PGA | options, topology="ring", width=300)
    found["wrap, quantized gradients"] = of_loop(rank, {"name": "parallel_sgd", "bits": 4})
    found["hook"] = of_hook(rank)
    dist.destroy_process_group()
    for name, method in THROUGH_BUCKET.items():
        bucket = decentral.Bucket(f"{folder}/{name}", world, 0, delay=0, site=f"site-{rank}")
        found[f"sites, {name}"] = of_loop(rank, method, over=bucket)
    Path(folder, f"{rank}.json").write_text(json.dumps(found))


def launched(worker):
    model, optimizer = wrapped("gossip_pga", topology="ring", period=4)
    losses = [step(model, optimizer, seed) for _, seed in worker.steps(int, steps=12)]
    return digest(losses, model.state_dict())


def interface():
    """The options of each command, keys and signatures, without the texts that describe them."""
    import typer

    import decentral
    from decentral.cli import app

    def without_texts(schema):
        if isinstance(schema, dict):
            return {key: without_texts(v) for key, v in schema.items() if key != "description"}
        return [*map(without_texts, schema)] if isinstance(schema, list) else schema

    def options_of(command):
        options = commands[command].params
        return digest([[o.opts, o.secondary_opts, o.required, repr(o.default)] for o in options])

    def parameters(thing):
        found = inspect.signature(thing).parameters.values()
        return [re.sub(" at 0x.*", "", f"{p.name} {p.kind} {p.default!r}") for p in found]

    commands = typer.main.get_command(app).commands
    public = {name: getattr(decentral, name) for name in decentral.__all__}
    return {
        **{f"options of {command}": options_of(command) for command in commands},
        "schema": digest(without_texts(decentral.Config.model_json_schema())),
        "signatures": digest(
            {name: parameters(thing) for name, thing in public.items() if "Error" not in name}
        ),
    }


def all_hashes():
    """Of the decentral that this process imports."""
    import torch.multiprocessing

    import decentral

    assert Path(decentral.__file__).parents[1] == Path.cwd(), "another decentral is imported"
    found = interface()
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.start_processes(loops, (3, folder), 3, start_method="fork")
        of_ranks = [json.loads(path.read_text()) for path in sorted(Path(folder).glob("*.json"))]
        found |= {name: digest([own[name] for own in of_ranks]) for name in of_ranks[0]}
    found |= {name: of_run(config) for name, config in RUNS.items()}
    return found | {"launch": digest(decentral.launch(launched, workers=2))}


def hashes_in(checkout):
    paths = os.pathsep.join(map(str, (checkout, ROOT)))
    with tempfile.NamedTemporaryFile("r") as file:
        subprocess.run(
            [sys.executable, __file__, "--write", file.name],
            cwd=checkout,
            env=os.environ | {"PYTHONPATH": paths, "OMP_NUM_THREADS": "1"},
            stdout=subprocess.DEVNULL,
            check=True,
        )
        return json.load(file)


def hashes_of(commit):
    if commit is None:
        return hashes_in(ROOT)
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    scripts = [(HERE / name).read_bytes() for name in ("same_results.py", "method_cases.py")]
    kept = ROOT / "build/hashes" / hashlib.sha256(b"".join([archive, *scripts])).hexdigest()
    if not kept.exists():
        with tempfile.TemporaryDirectory() as folder:
            subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
            found = hashes_in(Path(folder).resolve())
        kept.parent.mkdir(parents=True, exist_ok=True)
        kept.write_text(json.dumps(found))
    return json.loads(kept.read_text())


def main(old, new=None):
    before, after = hashes_of(old), hashes_of(new)
    different = [name for name in before | after if before.get(name) != after.get(name)]
    for name in different:
        print(f"differs: {name}")
    print(f"{len(before | after) - len(different)} of {len(before | after)} hashes are equal")
    return bool(different)


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    if sys.argv[1] == "--write":
        Path(sys.argv[2]).write_text(json.dumps(all_hashes()))
    else:
        sys.exit(main(*sys.argv[1:]))
