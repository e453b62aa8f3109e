"""The examples run as their first lines say, and go on after a stop."""

import math
import re
import runpy
import shutil
import sys
import textwrap
from functools import partial

import pytest
import torch
from safetensors.torch import load_file

import decentral
from tests.helpers.forked_scripts import launcher
from tests.helpers.pages import ROOT
from tests.helpers.pretrained import write_model, write_text
from tests.helpers.runs import python, summary_of

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def run():
    """Runs an example on a number of processes, and returns what it prints."""
    with launcher() as torchrun:
        yield lambda folder, processes, example, *arguments: torchrun(
            folder, processes, ROOT / "examples" / example, *arguments
        )


@pytest.fixture
def text(tmp_path):
    return write_text(tmp_path / "book.txt")


def perplexity(printed):
    return float(re.findall(r"perplexity (\d+\.\d+)", printed)[0])


@pytest.mark.nightly
def test_a_llama_is_pretrained_on_sharded_workers_and_resumed_on_others(run, tmp_path, text):
    pytest.importorskip("transformers")
    small = "--length", 32, "--save-every", 20
    first = run(tmp_path, 4, "pretrain.py", text, "--steps", 20, *small)
    more = "--steps", 60, "--resume", "--workers", 2
    second = run(tmp_path, 2, "pretrain.py", text, *more, *small)
    assert "step 20" in first
    assert "step 20" not in second
    assert perplexity(second) < perplexity(first) < 20


@pytest.fixture
def pretrained(tmp_path, text):
    pytest.importorskip("peft")
    return write_model(tmp_path / "base", text)


def finetune(run, folder, example, base, *more):
    """The loss that an example of LoRA prints, and how many bytes it has sent."""
    options = "--model", base, "--length", 16, *more
    printed = run(folder, 2, example, folder / "book.txt", *options)
    loss, sent = re.findall(r"loss (\S+) .* sent (\S+) MB", printed)[0]
    return float(loss), float(sent) * 1e6


def size(path):
    return sum(file.stat().st_size for file in path.rglob("*.safetensors"))


@pytest.mark.nightly
def test_only_adapters_are_sent_and_saved(run, tmp_path, pretrained):
    options = "--period", 5, "--save-every", 10
    first, _ = finetune(run, tmp_path, "lora.py", pretrained, *options, "--steps", 10)
    more = "--steps", 40, "--resume"
    second, sent = finetune(run, tmp_path, "lora.py", pretrained, *options, *more)
    assert second < first
    adapters = (tmp_path / "lora-out/adapter_model.safetensors").stat().st_size
    assert sent < 1.1 * 8 * adapters  # in eight averages
    # Both workers have the adapters, two moments of AdamW, and two copies for the outer optimizer.
    assert size(tmp_path / "lora-out/checkpoint") < 1.1 * 2 * 5 * adapters < size(pretrained)


@pytest.mark.nightly
def test_a_trainer_sends_and_saves_only_adapters_and_resumes_exactly(run, tmp_path, pretrained):
    options = "--period", 7, "--steps", 40, "--save-every", 20
    whole, sent = finetune(run, tmp_path, "lora_trainer.py", pretrained, *options)
    last = tmp_path / "lora-out/checkpoint-40"
    mean = load_file(last / "adapter_model.safetensors")
    workers = [load_file(file) for file in last.glob("decentral/parts-*/worker-*/*.safetensors")]
    adapters = (last / "adapter_model.safetensors").stat().st_size
    assert sent < 1.1 * 5 * adapters
    assert size(last) < 1.1 * (1 + 2 * 5) * adapters < size(pretrained)
    for name, value in mean.items():
        first, second = (w[f"model/{name}".replace(".weight", ".default.weight")] for w in workers)
        assert not torch.equal(first, second)
        torch.testing.assert_close(value, (first + second) / 2)
    at_the_end = load_file(tmp_path / "lora-out/adapter_model.safetensors")
    torch.testing.assert_close(at_the_end, mean)

    shutil.rmtree(last)
    assert finetune(run, tmp_path, "lora_trainer.py", pretrained, *options, "--resume")[0] == whole
    torch.testing.assert_close(load_file(last / "adapter_model.safetensors"), mean)


def fine_tune_with_trl(run, folder, pretrained, *more):
    pytest.importorskip("trl")
    lines = textwrap.fill((folder / "book.txt").read_text()[:20_000], 60)
    (folder / "lines.txt").write_text(lines)
    options = "lines.txt", "--model", pretrained, "--steps", 12, "--period", 4, *more
    printed = run(folder, 2, "sft_lora.py", *options)
    return float(re.findall(r"held-out loss (\S+) after 12 steps", printed)[0])


@pytest.mark.nightly
def test_trl_saves_the_mean_of_the_adapters_and_resumes_exactly(run, tmp_path, pretrained):
    whole = fine_tune_with_trl(run, tmp_path, pretrained)
    middle = tmp_path / "sft-out/checkpoint-6"
    workers = [load_file(file) for file in middle.glob("decentral/*/worker-*/*.safetensors")]
    for name, value in load_file(middle / "adapter_model.safetensors").items():
        first, second = (w[f"model/{name}".replace(".weight", ".default.weight")] for w in workers)
        assert not torch.equal(first, second)
        torch.testing.assert_close(value, (first + second) / 2)
    shutil.rmtree(tmp_path / "sft-out/checkpoint-12")
    assert fine_tune_with_trl(run, tmp_path, pretrained, "--resume") == whole


@pytest.mark.nightly
def test_the_trainer_of_transformers_averages_and_resumes(run, tmp_path, text):
    pytest.importorskip("transformers")
    first = run(tmp_path, 2, "trainer.py", text, "--steps", 20)
    second = run(tmp_path, 2, "trainer.py", text, "--steps", 40, "--resume")
    assert perplexity(second) < perplexity(first) < 30
    steps = {path.name for path in (tmp_path / "trainer-out").glob("checkpoint-*")}
    assert "checkpoint-5" in steps
    assert "checkpoint-40" in steps


TRAINER = """
import torch, torch.distributed as dist
from safetensors.torch import load_file
from transformers import Trainer, TrainerCallback, TrainingArguments
from decentral.hf import Average

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
    def forward(self, x, labels):
        found = self.layer(x)
        return {"loss": torch.nn.functional.mse_loss(found, labels), "logits": found}

class SaveAtStep7(TrainerCallback):
    def on_step_end(self, args, state, control, **others):
        if state.global_step == 7:
            control.should_save = True
            self.mean = model.layer.weight.detach().clone()
            dist.all_reduce(self.mean)
            self.mean /= 2
    def on_save(self, args, state, control, **others):
        if state.global_step == 7:
            torch.testing.assert_close(model.layer.weight.detach(), self.mean)

torch.manual_seed(0)
model, asks = Model(), SaveAtStep7()
data = [{"x": x, "labels": x[:1]} for x in torch.randn(64, 4)]
# The opposite labels: the first evaluation finds the best model.
opposite = [{"x": x, "labels": -x[:1]} for x in torch.randn(16, 4)]
options = TrainingArguments(
    "out", num_train_epochs=4, per_device_train_batch_size=4, use_cpu=True, report_to="none",
    learning_rate=0.01, lr_scheduler_type="constant", eval_strategy="epoch", save_strategy="best",
    metric_for_best_model="eval_loss", load_best_model_at_end=True,
)
trainer = Trainer(
    model, options, train_dataset=data, eval_dataset=opposite,
    callbacks=[Average("local_sgd", period=5), asks],
)
trainer.train()
losses = [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry]
assert losses[-1] > 1.1 * losses[0], losses
torch.testing.assert_close(trainer.evaluate()["eval_loss"], losses[0])
saved = load_file("out/checkpoint-7/model.safetensors")["layer.weight"]
torch.testing.assert_close(saved, asks.mean)
dist.destroy_process_group()  # else a thread of gloo may abort the process at its exit
"""


@pytest.mark.nightly
def test_a_trainer_saves_the_mean_and_ends_with_the_best_model(run, tmp_path):
    """So does another callback, which may also ask for the checkpoint."""
    pytest.importorskip("transformers")
    (tmp_path / "trainer.py").write_text(TRAINER)
    run(tmp_path, 2, tmp_path / "trainer.py")


@pytest.mark.parametrize(
    ("package", "example"),
    [
        ("accelerate", "accelerated.py"),
        ("lightning", "fabric.py"),
        ("lightning", "lightning_trainer.py"),
    ],
)
@pytest.mark.nightly
def test_loops_of_other_libraries_average_and_resume(run, tmp_path, package, example):
    pytest.importorskip(package)

    def train(*arguments):
        if package == "lightning":  # which starts the processes itself
            return python(ROOT / "examples" / example, *arguments, cwd=tmp_path)
        return run(tmp_path, 2, example, *arguments)

    first = train()
    assert len(re.findall("accuracy", first)) == 1
    assert float(re.findall(r"accuracy (\d\.\d+)", first)[0]) > 0.9
    assert "after 220 steps" in first
    assert "after 440 steps" in train("--resume")


@pytest.mark.nightly
def test_a_resnet_learns_the_colours_of_a_folder_of_images(tmp_path):
    image = pytest.importorskip("PIL.Image")
    for part in ("train/red", "train/blue", "val/red", "val/blue"):
        (folder := tmp_path / part).mkdir(parents=True)
        (folder / "notes.txt").touch()
        for i in range(32):
            image.new("RGB", (9 + i, 20), folder.name).save(folder / f"{i}.png")
    # In fewer epochs, BatchNorm's running statistics may lag behind the weights.
    small = "--machines=2", "--epochs=24", "--batch-size=16", "--size=16", "--width=2"
    assert "accuracy 1.000" in python(ROOT / "examples/resnet.py", ".", *small, cwd=tmp_path)
    assert (tmp_path / "runs/resnet/model.pt").exists()


@pytest.mark.nightly_except("simulated")
@pytest.mark.parametrize("where", ["simulated", "on machines"])
def test_a_bert_learns_which_tokens_a_text_has(tmp_path, text, monkeypatch, capsys, request, where):
    transformers = pytest.importorskip("transformers")
    tokenizer = transformers.AutoTokenizer.from_pretrained(write_model(tmp_path / "base", text))
    tokenizer.add_special_tokens({"mask_token": "[MASK]", "pad_token": "[PAD]"})
    tokenizer.save_pretrained(tmp_path / "tokenizer")
    words = [str(text), "--tokenizer=tokenizer", "--steps=60", "--width=64", "--layers=1"]
    words += ["--machines=2"]
    if where == "on machines":  # with a process in place of each GPU
        request.getfixturevalue("cluster")
        words += ["--gpus=2"]
        without_gpus = {"ray.gpus_per_worker": 0, "ray.cpus_per_worker": 0, "ray.address": None}
        monkeypatch.setattr(decentral, "run", partial(decentral.run, **without_gpus))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["bert.py", *words])
    runpy.run_path(str(ROOT / "examples/bert.py"), run_name="__main__")
    loss = float(re.findall(r"test tokens (\S+)", capsys.readouterr().out)[0])
    assert loss < math.log(len(tokenizer)) - 1  # that of a guess
    trained = transformers.AutoModelForMaskedLM.from_pretrained(tmp_path / "runs/bert/model")
    stored = torch.load(tmp_path / "runs/bert/model.pt")
    torch.testing.assert_close(trained.state_dict(), stored)


@pytest.mark.nightly
def test_a_vae_anneals_its_kl_weight_on_ray_and_draws_digits(cluster, tmp_path):
    pytest.importorskip("matplotlib")
    out = tmp_path / "run"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", ["vae.py", "--epochs=8", f"--out={out}"])
        runpy.run_path(str(ROOT / "examples/vae.py"), run_name="__main__")
    final = summary_of(out)["final"]
    assert final["eval_reconstruction"] < 30  # grey pixels give 44
    assert final["eval_loss"] == pytest.approx(final["eval_reconstruction"] + final["eval_kl"])
    assert (out / "digits.png").read_bytes().startswith(b"\x89PNG")


def test_a_diffusion_model_trains_on_ray_and_draws_its_samples(cluster, tmp_path):
    pytest.importorskip("matplotlib")
    out = tmp_path / "run"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", ["diffusion.py", "--steps=40", f"--out={out}"])
        runpy.run_path(str(ROOT / "examples/diffusion.py"), run_name="__main__")
    assert summary_of(out)["final"]["eval_loss_ema"] < 0.9  # predicting no noise gives 1
    assert (out / "samples.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.nightly
def test_clients_with_their_own_loaders_are_ranked_by_their_auc(tmp_path):
    pytest.importorskip("sklearn")
    command = "compare", "federated.yaml", "compare.seeds=1", "--no-figures", "--out", tmp_path
    printed = python("-m", "decentral", *command, cwd=ROOT / "examples")
    assert "ranked by test auc" in printed
    summaries = [summary_of(folder) for folder in (tmp_path / "points").iterdir()]
    assert len(summaries) == 2
    for summary in summaries:
        assert summary["best"]["value"] > 0.98
        assert summary["final"]["lr"] < 0.3
