"""Data as people have them: a set for each worker, arrays, and samples that are augmented."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    Dataset,
    SubsetRandomSampler,
    TensorDataset,
)

import decentral
from decentral import Task, UserError

X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
SHARDS = torch.arange(60).split([10, 18, 32])
CONFIG = {
    "workers": 3,
    "steps": 8,
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": {"name": "local_sgd", "period": 4},
}


def task(train, **arguments):
    torch.manual_seed(0)
    return Task(nn.Linear(4, 3), cross_entropy, train, **arguments)


def weights(train, batch_size=None, shards=None, **keys):
    chosen = {"name": task(train, shards=shards), "batch_size": batch_size}
    return decentral.run(CONFIG, task=chosen, **keys).model.weight.tolist()


class Scaled(Dataset):
    def __init__(self, rows, factor):
        self.rows, self.factor = rows, factor

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.factor * X[self.rows[index]], Y[self.rows[index]]


PARTS = [Scaled(rows, factor) for factor, rows in enumerate(SHARDS, 1)]


def test_a_set_or_loader_for_each_worker_equals_one_set_with_shards():
    expected = weights(ConcatDataset(PARTS), 4, SHARDS)
    assert weights(PARTS, 4) == weights(tuple(PARTS), 4) == expected
    assert weights([DataLoader(part, 4, shuffle=True) for part in PARTS]) == expected
    whole = ConcatDataset(PARTS)
    loaders = [DataLoader(whole, 4, sampler=SubsetRandomSampler(rows)) for rows in SHARDS]
    assert weights(loaders) == expected


@pytest.mark.parametrize(
    ("last", "message"),
    [
        ([], "has 2 shards for 3 workers; set workers=2"),
        ([DataLoader(PARTS[2], 4, collate_fn=list)], "must have one collate_fn"),
    ],
)
def test_loaders_that_do_not_fit_together_are_refused(last, message):
    with pytest.raises(UserError, match=message):
        weights([DataLoader(part, 4) for part in PARTS[:2]] + last)


def test_lists_that_are_no_data_sets_of_workers_are_refused():
    with pytest.raises(UserError, match="wrap it in a TensorDataset"):
        weights([(X[rows], Y[rows]) for rows in SHARDS])


def test_arrays_train_like_tensors():
    x = np.ascontiguousarray(X.double().numpy()[::-1])[::-1]  # with a negative stride
    y = Y.numpy().copy()
    y.flags.writeable = False  # as pandas returns it
    assert weights((x, y)) == weights((X, Y))
    with pytest.raises(UserError, match="numeric arrays"):
        task((x, y.astype(str)))


class Noisy(TensorDataset):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x + torch.randn(4), y


def test_augmented_validation_samples_get_the_same_draws_in_each_evaluation(capsys):
    keys = {"record": {"every": 2, "evaluate_every": 2}, "optimizer.lr": 1e-30}
    chosen = {"name": task(Noisy(X, Y)), "validation": 0.2}
    methods = "parallel_sgd", CONFIG["algorithm"]
    runs = [decentral.run(CONFIG, task=chosen, algorithm=each, **keys) for each in methods]
    losses = [loss for run in runs for loss in run.metrics.validation_loss]
    assert losses == pytest.approx([losses[0]] * 8, rel=1e-6)
    assert capsys.readouterr().err.count("the validation samples are augmented") == len(runs)


@pytest.mark.parametrize(
    ("name", "topology"), [("local_sgd", None), ("diloco", None), ("gossip_pga", "ring")]
)
@pytest.mark.parametrize(("shuffle", "steps"), [(True, 5), (False, 6)])
def test_a_period_of_one_epoch_counts_its_steps_also_after_a_resume(
    name, topology, shuffle, steps, tmp_path
):
    loaders = [DataLoader(part, 4, shuffle=shuffle) for part in PARTS]  # 60 samples, or 16 batches
    keys = {"topology": topology, "steps": 12, "record.every": 1}
    expected = weights(loaders, algorithm={"name": name, "period": steps}, **keys)
    keys |= {"algorithm": {"name": name, "period": "epoch"}, "out": tmp_path}
    weights(loaders, callbacks=[lambda p: p.stop() if p.step == 7 else None], **keys)
    assert weights(loaders, auto_resume=True, **keys) == expected
