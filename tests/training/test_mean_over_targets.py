"""With `gradient.mean_over=targets`, accumulated batches give the result of one large batch."""

import copy

import pytest
import torch
from torch.nn.functional import cross_entropy, nll_loss
from torch.utils.data import default_collate

import decentral
from decentral.config.reading import load
from decentral.errors import UserError
from tests.helpers import token_tasks
from tests.helpers.runs import assert_same_records, crash, same_model, without_time
from tests.helpers.token_tasks import VOCABULARY, samples, token_loss, weights

pytestmark = pytest.mark.slow

LR, STEPS = 0.3, 4
CONFIG = {
    "workers": 2,
    "steps": STEPS,
    "dtype": "float64",
    "task": {"name": "tests.helpers.token_tasks:task", "batch_size": 2},
    "optimizer": {"name": "sgd", "lr": LR},
    "algorithm": {"name": "parallel_sgd"},
    "gradient": {"accumulate": 3, "mean_over": "targets"},
    "network": {"compute_ms": 1},
    "record": {"every": 1},
}
LOCAL = {"algorithm": {"name": "local_sgd", "period": 3}}


def run(model, loss, read=samples, **changes):
    task = decentral.Task(copy.deepcopy(model), loss, decentral.Stream(read))
    return decentral.run(CONFIG, **{"task.name": task} | changes)


def plain_loop(model, loss_of, read=samples):
    """Train on all samples of a step in one batch. Return the weights and the losses."""
    model = copy.deepcopy(model).double()
    optimizer, losses = torch.optim.SGD(model.parameters(), lr=LR), []
    for step in range(STEPS):
        optimizer.zero_grad()
        batch = default_collate([each for w in range(2) for each in read(w)[6 * step :][:6]])
        if (loss := loss_of(model, batch)).isfinite():
            loss.backward()
            optimizer.step()
        losses.append(loss.nan_to_num(0.0).item())
    return weights(model), losses


def masked_mean(scores, labels):
    mask = labels >= 0
    return ((scores[..., 0] - labels).square() * mask).sum() / mask.sum()


def reads_a_value(scores, labels):
    """vmap cannot run this, so each simulated worker gets a module."""
    return token_loss(scores + 0 * scores.sum().item(), labels)


LOSSES = {
    "ignore_index": token_loss,
    "smoothing": lambda scores, labels: token_loss(scores, labels, label_smoothing=0.1),
    "class weights": lambda scores, labels: token_loss(
        scores, labels, weight=torch.linspace(0.01, 0.1, VOCABULARY, dtype=scores.dtype)
    ),
    "shifted": lambda scores, labels: cross_entropy(scores[:, :-1].mT, labels[:, 1:]),
    "nll_loss": lambda scores, labels: nll_loss(scores.log_softmax(-1).mT, labels),
    "scaled": lambda scores, labels: 0.5 * token_loss(scores, labels).mean() / 2 + 0.0,
    "sum over count": lambda s, labels: (
        token_loss(s, labels, reduction="sum") / (labels >= 0).sum()
    ),
    "masked mean": lambda scores, labels: 0.1 * masked_mean(scores, labels),
    "one by one": reads_a_value,
}


@pytest.mark.parametrize("name", LOSSES)
def test_unequal_batches_of_all_workers_equal_one_large_batch(name):
    model, loss = token_tasks.model(), LOSSES[name]
    expected, losses = plain_loop(model, lambda model, batch: loss(model(batch[0]), batch[1]))
    result = run(model, loss)
    torch.testing.assert_close(weights(result.model), expected, rtol=1e-9, atol=1e-12)
    assert result.metrics.loss.tolist() == pytest.approx(losses, rel=1e-9)
    assert not result.summary.get("not_finite")


@pytest.mark.parametrize("kind", ["masked", "causal", "loss(model, batch)"])
@pytest.mark.nightly_except("causal")
def test_the_losses_of_transformers_are_counted_as_they_count(kind):
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    sizes = {"vocab_size": VOCABULARY, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes |= {"hidden_size": 8, "intermediate_size": 8}
    if kind == "masked":
        still = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
        model = transformers.BertForMaskedLM(transformers.BertConfig(**sizes, **still))
    else:
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes))

    def read(worker, epoch=0):
        return [{"input_ids": x, "labels": labels} for x, labels in samples(worker)]

    def loss(model, batch):
        return model(**batch).loss

    expected, losses = plain_loop(model, loss, read)
    result = run(model, None if kind in ("masked", "causal") else loss, read)
    # transformers computes these losses in float32.
    assert weights(result.model).dist(expected) < 1e-5 * expected.dist(weights(model))
    assert result.metrics.loss.tolist() == pytest.approx(losses, rel=1e-5)


METHODS = {
    "local": LOCAL | {"gradient.clip_norm": 0.5},
    "idle workers": LOCAL | {"participation": 0.5},
    "asynchronous": {"algorithm": {"name": "ad_psgd"}, "topology": "ring"},
    "no gradient": {"algorithm": {"name": "zo_sgd"}},
    "bits": {"algorithm": {"name": "parallel_sgd", "bits": 4}},
}


@pytest.mark.parametrize("name", METHODS)
def test_accumulation_changes_nothing_for_other_methods(name):
    config = load(CONFIG, {"workers": 4, **METHODS[name]})
    accumulated = decentral.run(config)
    whole = decentral.run(config, **{"task.batch_size": 6, "gradient.accumulate": 1})
    torch.testing.assert_close(weights(accumulated.model), weights(whole.model))
    assert_same_records(accumulated.metrics, whole.metrics)


@pytest.mark.parametrize(
    "changes",
    [
        LOCAL | {"task.width": 200},
        LOCAL | {"ray": {"processes_per_worker": 2, "fsdp": False}, "task.width": 200},
        LOCAL | {"participation": 0.5},
        {"algorithm": {"name": "parallel_sgd", "bits": 4}, "gradient.clip_norm": 0.5},
        METHODS["no gradient"],
    ],
    ids=["early", "replicated", "idle workers", "bits", "no gradient"],
)
@pytest.mark.nightly_except("early")
def test_workers_on_ray_equal_the_simulator(cluster, changes):
    real, simulated = (decentral.run(CONFIG, **changes, engine=e) for e in ("ray", "sim"))
    torch.testing.assert_close(weights(real.model), weights(simulated.model), rtol=1e-9, atol=1e-12)
    assert_same_records(real.metrics, simulated.metrics)
    assert {"samples_per_s", "tokens_per_s"} <= {*real.metrics} - {*simulated.metrics}


def test_a_record_weights_the_targets_of_all_its_steps_also_after_a_resume(tmp_path):
    config = CONFIG | LOCAL | {"steps": 8, "record": {"every": 4}, "checkpoint": {"every": 3}}
    crash(config, tmp_path, 5)
    resumed, whole = decentral.resume(tmp_path), decentral.run(config, checkpoint=None)
    assert same_model(resumed, whole)
    assert_same_records(without_time(resumed), without_time(whole))
    steps = decentral.run(config, checkpoint=None, **{"record.every": 1}).metrics.loss[:4]
    labels = torch.stack([default_collate(samples(worker))[1] for worker in range(2)], dim=1)
    counts = (labels >= 0).view(4, -1).sum(1).numpy()
    assert whole.metrics.loss[0] == pytest.approx((steps * counts).sum() / counts.sum())
    tokens = whole.metrics.sim_tokens_per_s[0] * whole.metrics.sim_time_s[0]
    assert tokens == pytest.approx(counts.sum())


def divided(divide):
    return lambda s, labels: divide(token_loss(s, labels, reduction="sum"), (labels >= 0).sum())


QUOTIENTS = {
    "clamp": lambda total, n: total / n.clamp(min=1),
    "converted": lambda total, n: total / torch.clamp_min(n, 1).double(),
    "epsilon": lambda total, n: total / (1e-8 + n),
    "guarded term": lambda total, n: 0 * (total / (2 * n).clamp(min=1)) + total / n,
    "stated": lambda total, n: decentral.mean_over_targets(total.abs(), n.abs()),
    "stated number": lambda total, n: decentral.mean_over_targets(total, n.item()),
}


@pytest.mark.parametrize("name", QUOTIENTS)
def test_a_guarded_or_stated_count_equals_that_of_a_cross_entropy(name):
    model = token_tasks.model()
    found, right = (run(model, loss).model for loss in (divided(QUOTIENTS[name]), token_loss))
    torch.testing.assert_close(weights(found), weights(right), rtol=1e-12, atol=1e-14)


def test_a_stated_count_weights_the_batches_of_an_evaluation():
    data = tuple(default_collate(samples(0)))
    task = decentral.Task(token_tasks.model(), divided(QUOTIENTS["stated"]), data, data)
    result = decentral.run(CONFIG, **{"task.name": task, "record.batch_size": 5})
    right = token_loss(result.model(data[0]), data[1]).item()
    assert result.summary["final"]["eval_loss"] == pytest.approx(right, rel=1e-12)


UNKNOWN = {
    "a smoothed count": divided(lambda total, n: total / (n + 1)),
    "a limited count": divided(lambda total, n: total / n.clamp(max=1)),
    "a plain mean": lambda scores, labels: scores.square().mean(),
    "two means": lambda s, labels: token_loss(s, labels) + token_loss(s[:, :1], labels[:, :1]),
    "a function of a mean": lambda scores, labels: token_loss(scores, labels).exp(),
    "a sum": lambda scores, labels: token_loss(scores, labels, reduction="sum"),
}


@pytest.mark.parametrize("name", UNKNOWN)
def test_a_loss_with_an_unknown_number_of_targets_is_refused(name):
    with pytest.raises(UserError, match=r"gradient\.mean_over: requires a loss whose number"):
        run(token_tasks.model(), UNKNOWN[name])


def test_without_the_key_a_run_warns_only_if_the_key_would_matter():
    def unequal(worker, epoch):
        return [sample for sample in samples(worker) if sample[1][0] >= 0]

    def equal(worker, epoch):
        return [(x, x) for x, _ in samples(worker)]

    def warns(read, **changes):
        changes |= {"gradient.mean_over": None, "task.batch_size": 1}
        result = run(token_tasks.model(), token_loss, read, **changes)
        return any("gradient.mean_over=targets" in w for w in result.summary.get("warnings", ()))

    assert warns(unequal, **LOCAL)
    assert warns(unequal, **{"gradient.accumulate": 1})
    assert not warns(unequal, **LOCAL, **{"gradient.accumulate": 1})
    assert not warns(equal)
    with pytest.raises(UserError, match=r"no target, so set gradient\.mean_over=targets"):
        warns(samples)


@pytest.mark.parametrize("is_added", [True, False])
def test_a_clamp_stays_in_effect_if_soft_weights_sum_to_less(is_added):
    def loss(scores, labels):
        soft = 0.001 * (labels >= 0)
        term = (scores[..., 0] * soft).sum() / soft.sum().clamp(min=1)
        return token_loss(scores, labels) + term if is_added else term

    model, data = token_tasks.model().double(), tuple(default_collate(samples(0)))
    task = {"name": decentral.Task(model, loss, data), "sampling": "full"}
    changes = {"task": task, "workers": 1, "steps": 1, "gradient": {"mean_over": "targets"}}
    result = decentral.run(CONFIG | changes)
    loss(model(data[0]), data[1]).backward()
    torch.optim.SGD(model.parameters(), lr=LR).step()
    torch.testing.assert_close(weights(result.model), weights(model))
