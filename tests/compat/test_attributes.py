"""Objects have the names and hashes under which release 0.16 has stored them."""

import pickle

import networkx as nx
import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from decentral import Bucket, Task
from decentral.algorithms import Algorithm, Averaging, RuleState
from decentral.compat.runs import is_same_object_name
from decentral.config.object_hashes import hashes_of
from decentral.config.objects import name_of
from decentral.core.adapt_then_combine import AdaptThenCombine
from decentral.core.schedules import Every, Never
from decentral.core.topology import Topology

DATA = torch.arange(12.0).view(6, 2), torch.arange(6) % 2


class OwnTask(Task):
    pass


class WithEpochs(TensorDataset):
    def set_epoch(self, epoch):
        pass


def loss_of_model(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def hook(model, now):
    pass


def evaluate(model):
    return {}


def task_of(case):
    model = torch.nn.Linear(2, 2)
    loader = DataLoader(TensorDataset(*DATA), 2)
    if case == "subclass":
        return OwnTask(model, cross_entropy, DATA)
    if case == "hooks":
        return Task(model, loss_of_model, loader, after_step=hook, evaluate=evaluate)
    if case == "assigned":
        task = Task(model, loss_of_model, loader)
        task.evaluate = evaluate
        task.before_step = hook
        return task
    arguments = {
        "plain": (cross_entropy, DATA, DATA),
        "loader": (loss_of_model, loader),
        "epochs": (cross_entropy, WithEpochs(*DATA)),
    }
    return Task(model, *arguments[case])


# Release 0.16 has computed these values.
STORED = {
    "plain": (
        "c53605bf423ea9ab",
        "Task model=Linear loss=cross_entropy 6 train 6 test accuracy=top1",
    ),
    "loader": (
        "b62cd856337b3672",
        "Task model=Linear loss=loss_of_model 6 train 1 take_model 1 _loaders",
    ),
    "epochs": ("87afb8ac4cab43a2", "Task model=Linear loss=cross_entropy 6 train accuracy=top1"),
    "hooks": (
        "6296beeed20dd520",
        "Task model=Linear loss=loss_of_model 6 train after_step=hook evaluate=evaluate"
        " 1 take_model 1 _loaders",
    ),
    "subclass": (
        "83ba19d6f01c5d61",
        "OwnTask model=Linear loss=cross_entropy 6 train accuracy=top1",
    ),
    "assigned": (
        "135746a0bb0ab8c1",
        "Task model=Linear loss=loss_of_model 6 train 1 take_model 1 _loaders"
        " evaluate=evaluate before_step=hook",
    ),
}


@pytest.mark.parametrize("case", STORED)
def test_a_task_keeps_its_hash_and_name(case):
    content, name = STORED[case]
    task = task_of(case)
    assert hashes_of(task).content == content
    assert is_same_object_name(f"__main__:<{name}>", name_of(task))
    if case != "assigned":  # reports group runs by the exact name
        assert name_of(task) == f"__main__:<{name}>"


def test_a_task_with_another_hook_has_another_name():
    assert not is_same_object_name(name_of(task_of("hooks")), name_of(task_of("assigned")))


def test_classes_of_the_core_keep_the_names_and_hashes_of_their_earlier_modules():
    method = Algorithm(AdaptThenCombine(), Averaging.NEIGHBOURS, Every(3))
    topology = Topology("x", (nx.path_graph(2),), (), "uniform")
    objects = method, AdaptThenCombine, RuleState(("a",)), topology
    assert [hashes_of(each).content for each in objects] == [
        "2438ce654c470d6c",
        "e598a71599f2a281",
        "c316e7ad7e3f09f3",
        "316961a29e00b92e",
    ]
    stored = "decentral.algorithms.rules.adapt_then_combine:AdaptThenCombine"
    assert name_of(AdaptThenCombine) == stored


@pytest.mark.parametrize(
    ("path", "found"),
    [
        ("topology.core\nTopology", Topology),
        ("wrapper.bucket\nBucket", Bucket),
        ("network.comm\nAveraging", Averaging),
        ("training.rule\nRuleState", RuleState),
        ("algorithms.schedules\nEvery", Every),
        ("algorithms.schedules\nNever", Never),
        ("algorithms.rules.adapt_then_combine\nAdaptThenCombine", AdaptThenCombine),
    ],
)
def test_a_pickle_finds_a_class_that_has_moved(path, found):
    assert pickle.loads(f"cdecentral.{path}\n.".encode()) is found


class Own(TensorDataset):
    pass


@pytest.mark.parametrize(
    ("lists", "content"), [(False, "420b6a3e6fadf36d"), (True, "8af386caecdfff15")]
)
def test_a_task_keeps_its_hash_with_reader_processes_and_own_loaders(lists, content):
    loader = DataLoader(Own(*DATA), 2, num_workers=1)
    task = Task(torch.nn.Linear(2, 2), cross_entropy, [loader, loader] if lists else loader)
    assert hashes_of(task).content == content
