"""Runs each benchmark in a small size."""

import importlib
import json
import random
import signal
from pathlib import Path

import numpy as np
import pytest
import typer
from typer.testing import CliRunner

from tests.helpers import hosts
from tests.helpers.pretrained import write_model, write_text
from tests.helpers.runs import python

ROOT = Path(__file__).parents[2]
HELPERS = {
    "bad_days_program",
    "baseline",
    "language_models",
    "long_job_program",
    "own_disks_program",
    "outer_tasks",
    "programs",
    "race_figure",
    "real_model_program",
    "recipe_jobs",
    "tuning",
    "whole_jobs_figure",
}
SCRIPTS = {
    path.stem: path
    for path in sorted(ROOT.glob("benchmarks/*/[!_]*.py"))
    if path.parent.name != "common" and path.stem not in HELPERS
}
# The benchmarks that are subcommands of `python -m benchmarks.FOLDER`.
SUBCOMMANDS = {
    "bad_days",
    "fedavg",
    "gpu_rate",
    "long_job",
    "many_workers",
    "own_disks",
    "own_models",
}
RESULTS = {path.stem: path for path in ROOT.glob("benchmarks/results/*/*.json")}
SMALL = {
    "codec": ["--bits", "2", "--rows", "8", "--rounds", "1"],
    "gpu_rate": ["--workers", "2", "--models", "mlp", "--models", "gpt", "--rounds", "1"],
    "ddp_recipe": ["--steps", "1", "--seeds", "1", "--row", "MiniLM", "--row", "ResNet, SGD"],
    "equal_steps": ["--job", "gpt_2_short", "--shorten", "100"],
    "error_feedback": ["--steps", "2", "--seeds", "1", "--row", "digits, non-iid"],
    "headline": [
        "--steps",
        "2",
        "--seeds",
        "1",
        "--part",
        "steps",
        "--method",
        "gossip_pga, 4 bits",
    ],
    "fedavg": ["--rounds", "1", "--seeds", "1"],
    "many_workers": ["--workers", "3"],
    "map_runs": ["--task", "mlp_long", "--shorten", "4096"],
    "ray_train_tuning": ["--steps", "1", "--seeds", "1"],
    "race_map": ["--every", "9"],
    "plan_on_map": ["--every", "9"],
    "open_rounds": ["--seeds", "1", "--period", "2", "--width", "4"],
    "outer_settings": ["--steps", "10", "--runs", "12"],
    "site_size": ["--parameters", "1000", "--sites", "2", "--rounds", "2", "--step-ms", "10"],
    "own_models": ["--workers", "3", "--rounds", "1", "--seconds", "0"],
    "memory": ["--width", "64", "--case", "Local SGD"],
    "step": ["--model", "deep", "--pairs", "1"],
}
NEEDS_HOSTS = {
    "bad_days": ["--command", "launch", "--faults", "1", "--kind", "kill", "--build-s", "0"],
    "long_job": ["--job", "gossip_pga", "--scale", "0.2"],
    "own_disks": ["--model-mb", "2"],
    "real_model": ["--periods", "1", "--part", "steps", "--method", "Local SGD"],
    # Two methods only, because each starts eight workers on Ray.
    "clock_against_reality": [
        *("--rate", "1000", "--records", "2", "--hidden", "8"),
        *("--method", "gossip_pga, ring", "--method", "streaming_diloco"),
    ],
    "beside_ray_train": ["--steps", "3", "--method", "DDP, fp16 hook", "--method", "gossip_pga"],
    "exchange": ["--rate", "1000", "--megabytes", "0.01", "--rounds", "1", "--round-trip", "2"],
}


# With child processes of their own.
AS_A_USER = (
    "bad_days",
    "equal_steps",
    "many_workers",
    "map_runs",
    "step",
)
# Of the same scripts.
MORE_RESULTS = {
    "bad_days_launch",
    "exchange_4_hosts",
    "ray_train_tuning_transformer",
}


class Outputs:
    """The results and the output of each script, which runs when a test first asks for it.

    Scripts run in this process, because imports take longer than most of them. Those in AS_A_USER
    run as users start them.
    """

    def __init__(self, folder):
        self.folder = folder
        self._made = {}

    def __getitem__(self, name):
        if name in NEEDS_HOSTS and (reason := hosts.why_not()):
            pytest.skip(reason)
        if name not in self._made:
            out = self.folder / f"{name}.json"
            run = run_as_a_user if name in AS_A_USER else run_here
            data = DATA[name](self.folder) if name in DATA else []
            printed = run(name, [*(SMALL | NEEDS_HOSTS)[name], *data, "--out", str(out)])
            self._made[name] = json.loads(out.read_text(encoding="utf-8")), printed
        return self._made[name]


def write_books(folder, length=4000):
    """Write a book of random words for each of eight authors. Returns the option that names it."""
    rng, path = random.Random(0), folder / "books.jsonl"
    words = ["".join(rng.choices("abcdefghij", k=rng.randint(2, 8))) for _ in range(300)]
    texts = [" ".join(rng.choices(words, k=length)) for _ in range(8)]
    books = [{"author": f"{n}", "title": "The Warden", "text": t} for n, t in enumerate(texts)]
    path.write_text("".join(json.dumps(book) + "\n" for book in books))
    return ["--books", str(path)]


def write_text_and_books(folder):
    return ["--text", str(write_text(folder / "play.txt")), "--books", write_books(folder)[1]]


def write_images(folder):
    """Write random images of ten classes. Returns the option that names them."""
    draws = np.random.default_rng(0)
    arrays = {}
    for part, count in {"train": 5600, "test": 100}.items():  # 5000 are held out
        arrays[f"{part}_x"] = draws.integers(0, 256, (count, 32, 32, 3), dtype=np.uint8)
        arrays[f"{part}_y"] = np.arange(count) % 10
    np.savez(folder / "images.npz", **arrays)
    return ["--images", str(folder / "images.npz")]


def write_novels_and_encoder(folder):
    """Write long books and a tiny BERT. Returns the options that name them."""
    transformers = pytest.importorskip("transformers")
    model = write_model(folder / "encoder", write_text(folder / "book.txt"))  # for its tokenizer
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1}
    config = transformers.BertConfig(vocab_size=300, num_hidden_layers=1, **sizes)
    transformers.BertModel(config).save_pretrained(model)
    return ["--books", write_books(folder, 80_000)[1], "--model", str(model)]


def write_books_and_model(folder):
    model = write_model(folder / "model", write_text(folder / "book.txt"))
    return [*write_books(folder), "--model", str(model)]


DATA = {
    "real_model": write_books_and_model,
    "ddp_recipe": lambda folder: [
        *write_novels_and_encoder(folder),
        "--cifar",
        write_images(folder)[1],
    ],
    "fedavg": lambda folder: ["--cifar", write_images(folder)[1]],
    "error_feedback": lambda folder: ["--cifar", write_images(folder)[1]],
    "headline": lambda folder: ["--books", write_books(folder)[1]],
    "equal_steps": lambda folder: write_books(folder, 20_000),
    "outer_settings": write_text_and_books,
    "map_runs": lambda folder: ["--cifar", write_images(folder)[1]],
    "beside_ray_train": lambda folder: ["--cifar", write_images(folder)[1]],
    "ray_train_tuning": lambda folder: ["--cifar", write_images(folder)[1]],
}


def command_of(name):
    """Return the words that follow `python -m` to start a benchmark."""
    package = f"benchmarks.{SCRIPTS[name].parent.name}"
    return [package, name] if name in SUBCOMMANDS else [f"{package}.{name}"]


def run_here(name, options):
    """Run a script in this process, and return its output. It may replace signal handlers."""
    module, *subcommand = command_of(name)
    if subcommand:
        app = importlib.import_module(f"{module}.__main__").app
    else:
        app = typer.Typer()
        app.command()(importlib.import_module(module).main)
    before = signal.getsignal(signal.SIGTERM)
    try:
        done = CliRunner().invoke(app, [*subcommand, *options], catch_exceptions=False)
    finally:
        signal.signal(signal.SIGTERM, before)
    assert done.exit_code == 0, done.output
    return done.stdout


def run_as_a_user(name, options):
    return python("-W", "error", "-m", *command_of(name), *options, cwd=ROOT, timeout_s=880)


def fields(value):
    """The names in a result, nested. Values are left out, and a list counts as its first row.

    Keys that are numbers, such as the steps of checkpoints, count as values.
    """
    if isinstance(value, dict):
        return {key: fields(item) for key, item in value.items() if not key.isdigit()}
    if isinstance(value, list):
        return [fields(value[0])] if value else []
    return None


def names_in(folder):
    """Return the names of the benchmarks in a folder of benchmarks/ that have their own result."""
    return [name for name in SCRIPTS if SCRIPTS[name].parent.name == folder and name in RESULTS]


def check_fields(name, outputs):
    """Assert that a benchmark writes the same fields as its committed result."""
    result, committed = outputs[name][0], json.loads(RESULTS[name].read_text(encoding="utf-8"))
    assert fields(result) == fields(committed), f"{fields(result)} != {fields(committed)}"
    assert result["machine"]["cpu"]
