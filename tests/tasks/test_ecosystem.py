"""Tasks with the objects of transformers and datasets."""

import subprocess
import sys

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import decentral
from decentral import Task, UserError
from decentral.engines.experiment import build
from tests.helpers.pages import ROOT, one_block

pytestmark = pytest.mark.slow

CONFIG = {
    "workers": 3,
    "steps": 2,
    "engine": "sim",
    "dtype": "float64",
    "algorithm": "parallel_sgd",
    "optimizer": {"name": "sgd", "lr": 0.5},
}


def run(task, **keys):
    return decentral.run(CONFIG | {"task": {"name": task, "batch_size": 4}} | keys)


def weights(model):
    return nn.utils.parameters_to_vector(model.parameters())


def rows(count=24, ragged=True):
    return [
        {"text": "a", "label": i % 2, "input_ids": [1 + i % 5] * (2 + ragged * i % 7)}
        for i in range(count)
    ]


def pad(samples):
    assert "text" not in samples[0], "as DataCollatorWithPadding fails"
    ids = [torch.tensor(each.pop("input_ids")) for each in samples]
    ids = nn.utils.rnn.pad_sequence(ids, batch_first=True)
    return {"labels": torch.tensor([each["label"] for each in samples]), "input_ids": ids}


class Classifier(nn.Module):
    """Its result depends on the padding, so another worker's samples must not change that."""

    def __init__(self, dropout=0.0):
        super().__init__()
        torch.manual_seed(0)
        self.embed, self.drop = nn.Embedding(6, 2), nn.Dropout(dropout)

    def forward(self, input_ids, labels=None):
        logits = self.drop(self.embed(input_ids)).mean(1)
        return {"logits": logits, "loss": None if labels is None else cross_entropy(logits, labels)}


LOSSES = {
    "the model's": None,
    "torch's": nn.CrossEntropyLoss(),
    "of the output": lambda output, target: cross_entropy(output["logits"], target),
    "of the model": lambda model, batch: model(**batch)["loss"],
}


@pytest.mark.parametrize("loss", LOSSES)
def test_padded_dicts_train_as_in_a_plain_loop(loss):
    task = Task(Classifier(), LOSSES[loss], rows(), rows(11), collate=pad)
    result, model = run(task, record={"batch_size": 11}), Classifier().double()
    sampler = build(result.config).data.sampler([0, 1, 2])
    optimizer = torch.optim.SGD(model.parameters(), 0.5)

    def output(indices):
        return model(
            **pad([{key: rows()[i][key] for key in ("label", "input_ids")} for i in indices])
        )

    for step in range(2):
        optimizer.zero_grad()
        sum(output(indices)["loss"] / 3 for indices in sampler.indices(step)).backward()
        optimizer.step()
    torch.testing.assert_close(weights(result.model), weights(model), rtol=1e-12, atol=0)
    final, tested = result.summary["final"], output(range(11))
    assert final["eval_loss"] == pytest.approx(tested["loss"].item())
    accuracy = (tested["logits"].argmax(1) == torch.arange(11) % 2).double().mean().item()
    assert final.get("eval_accuracy") == (
        None if loss == "of the model" else pytest.approx(accuracy)
    )


def with_dropout(workers, seed):
    return Task(Classifier(0.3), train=rows(), test=rows(19), collate=pad)


@pytest.mark.usefixtures("cluster")
@pytest.mark.nightly
def test_ray_and_the_simulator_agree_with_a_collator_and_dropout():
    keys = {"algorithm": {"name": "gossip_pga", "period": 3}, "topology": "ring", "steps": 5}
    simulated, real = (run(with_dropout, engine=engine, **keys) for engine in ("sim", "ray"))
    torch.testing.assert_close(weights(real.model), weights(simulated.model), rtol=1e-9, atol=0)


def test_dicts_tuples_and_datasets_give_the_same_model_and_the_same_split():
    datasets = pytest.importorskip("datasets")
    dicts = rows(ragged=False)
    tensors = tuple(torch.tensor([row[key] for row in dicts]) for key in ("input_ids", "label"))
    split = {"batch_size": 4, "partition": {"kind": "dirichlet", "alpha": 0.1}}
    first, *others = (
        decentral.run(CONFIG | {"task": {"name": Task(Classifier(), None, data, data), **split}})
        for data in (tensors, dicts, datasets.Dataset.from_list(dicts))
    )
    for other in others:
        torch.testing.assert_close(weights(other.model), weights(first.model))
        assert other.workers.own_loss.tolist() == pytest.approx(first.workers.own_loss.tolist())


def test_a_stream_of_dicts_is_collated():
    task = Task(Classifier(), train=decentral.Stream(lambda worker, epoch: rows(4)), collate=pad)
    shards = [torch.arange(4)] * 3
    same = Task(Classifier(), train=rows(4), shards=shards, collate=pad)
    torch.testing.assert_close(weights(run(task).model), weights(run(same).model))


def test_the_accuracy_of_a_language_model_is_that_of_the_next_token():
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    sizes = transformers.GPT2Config(vocab_size=5, n_embd=8, n_layer=1, n_head=1)
    ids = torch.randint(5, (20, 6))
    data = [{"input_ids": row, "labels": row} for row in ids]
    result = run(Task(transformers.GPT2LMHeadModel(sizes), train=data, test=data))
    predicted = result.model.eval()(ids).logits.argmax(-1)
    expected = (predicted[:, :-1] == ids[:, 1:]).double().mean().item()
    assert result.summary["final"]["eval_accuracy"] == pytest.approx(expected)


def test_no_accuracy_is_reported_for_a_single_score():
    data = torch.ones(12, 2), torch.arange(12)
    task = Task(nn.Linear(2, 1), lambda out, y: (out[:, 0] - y).abs().mean(), data, data)
    assert {"eval_loss", "eval_accuracy"} & {*run(task).metrics} == {"eval_loss"}


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [
        ({"train": rows()}, "a `collate` function that pads"),
        ({"train": [{"text": "a", "label": 0}]}, "tokenize the texts"),
        ({"train": {"train": rows()}}, "Select a split"),
        ({"train": [{"input_ids": [1]}] * 12}, "give the samples the key `labels`"),
        ({"train": [{"input_ids": [1], "class": 0}], "loss": cross_entropy}, "Rename it"),
        ({"train": rows(), "test": [{"input_ids": [1]}]}, "must have the keys of `train`"),
        ({}, "requires `train`"),
    ],
)
def test_mistakes_are_refused_with_a_remedy(arguments, remedy):
    with pytest.raises(UserError, match=remedy):
        run(Task(Classifier(), **arguments))


EXAMPLE = one_block(ROOT / "docs/own_task.md", "python", "def reviews")


def test_the_example_has_at_most_45_lines():
    assert len(EXAMPLE.splitlines()) <= 45


@pytest.mark.nightly
@pytest.mark.timeout(1200)  # four workers train 23 million parameters on the CPU
def test_the_example_saves_a_classifier_that_has_learned(tmp_path):
    transformers, _ = map(pytest.importorskip, ("transformers", "datasets"))
    try:
        transformers.AutoConfig.from_pretrained("sentence-transformers/all-MiniLM-L6-v2")
    except OSError:
        pytest.skip("cannot download the model")
    words = {"good": ["great", "lovely", "superb"], "bad": ["awful", "dull", "terrible"]}
    lines = [
        f"the {thing} was {'very ' * count}{word},{label}"
        for label in words
        for word in words[label]
        for thing in ("film", "meal", "book", "room")
        for count in range(4)
    ]
    (tmp_path / "reviews.csv").write_text("\n".join(["text,label", *lines * 8]))
    (tmp_path / "finetune.py").write_text(EXAMPLE)
    subprocess.run([sys.executable, "finetune.py"], cwd=tmp_path, check=True)
    classify = transformers.pipeline("text-classification", str(tmp_path / "classifier"))
    assert [each["label"] for each in classify(["a wonderful day", "a horrible day"])] == [*words]
