"""The task `table`: files as people save them, and the optimum of its convex models."""

import bz2
import gzip
import io
import lzma
import tracemalloc
import zipfile

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.linear_model import LogisticRegression

import decentral
from decentral import UserError
from decentral.config.reading import load
from decentral.engines.experiment import build
from decentral.records.progress import Watcher
from decentral.tasks import convex
from decentral.tasks.table import table
from decentral.tasks.table_reader import files as table_files
from decentral.tasks.table_reader.text import Hints, layout_of
from tests.helpers.layered import as_format

FEATURES = [[34, 1250.5, 0], [51, 0, -1.8], [29, 980.25, 1.5], [44, 0.125, 0]]
CLASSES = [1, 0, 1, 0]
CSV = "age,income,größe,label\n34,1250.5,0,1\n51,0,-1.8,-1\n29,980.25,1.5,1\n44,0.125,0,-1\n"
LIBSVM = "+1 1:34 2:1250.5\n-1 1:51 3:-1.8\n+1 1:29 2:980.25 3:1.5\n-1 1:44 2:0.125\n"
GERMAN = CSV.replace(",", ";").replace(".", ",")
FRAME = pd.read_csv(io.StringIO(CSV))


def zipped(**files):
    with zipfile.ZipFile(content := io.BytesIO(), "w") as archive:
        for name, text in files.items():
            archive.writestr(name, text)
    return content.getvalue()


def labelled(positive, negative):
    return FRAME.assign(label=[positive, negative] * 2).to_csv(index=False)


def in_r(row_names):
    """Return the table as `write.table` writes it."""
    rows = zip(row_names, CSV.replace(",", " ").splitlines()[1:], strict=True)
    return '"age" "income" "größe" "label"\n' + "".join(f'"{n}" {row}\n' for n, row in rows)


def sorted_by_class(labels=("setosa",) * 12 + ("virginica",) * 12, **first):
    noise = np.random.default_rng(0).random((2, len(labels))).round(3)
    return pd.DataFrame({**first, "a": noise[0], "b": noise[1], "kind": labels}).to_csv(index=False)


SAME = {
    "csv": CSV,
    "libsvm": LIBSVM,
    "libsvm from 0, with comments": "# a table\n"
    + LIBSVM.replace("1:", "0:").replace("2:", "1:").replace("3:", "2:"),
    "libsvm of Windows": LIBSVM.replace("\n", " \r\n").encode("utf-16"),
    "gzip": gzip.compress(CSV.encode()),
    "bzip2": bz2.compress(LIBSVM.encode()),
    "xz": lzma.compress(LIBSVM.encode()),
    "zip": zipped(table=CSV),
    "labels 2 and 1": labelled(2, 1),
    "words": labelled("yes", "no").replace("yes", " Yes ", 1),
    "true and false": labelled(True, False),
    "no header": CSV.partition("\n")[2],
    "no header, and words": labelled("yes", "no").partition("\n")[2],
    "label first": FRAME[["label", "age", "income", "größe"]].to_csv(index=False).title(),
    "semicolons and decimal commas": GERMAN,
    "of Excel": ("sep=;\n" + GERMAN).replace("\n", "\r\n").encode("cp1252"),
    "decimal commas in quotes": FRAME.to_csv(index=False, decimal=","),
    "titles": "Saved 12:30\nSurvey of 2024;;;\nExported;12;;\n\n" + GERMAN + ";;;\n\n",
    "tabs in UTF-16": CSV.replace(",", "\t").encode("utf-16"),
    "spaces, and the header of NumPy": "# " + CSV.replace(",", "  "),
    "a mark, and spaces after commas": CSV.replace(",", ", ").encode("utf-8-sig"),
    "a line break in the header": CSV.replace("income", '"income\n2024, net"'),
    "a line break in the header, with spaces after commas": CSV.replace(",", ", ").replace(
        "income", '"income\n(net)"'
    ),
    "a line break in the header, with spaces": CSV.replace(",", " ").replace("age", '"age\n(y)"'),
    "a line break in a title": '"Survey\n1,2,3,4\n"\n' + CSV,
    "line breaks and separators in identifiers": FRAME.set_axis(["a\n\n#b;\n1,2", *"pq", "r;\n;"])
    .rename_axis("id")
    .to_csv(),
    "a quotation mark in a comment": '# in inches, "\n' + CSV,
    "a quotation mark in a comment, and in a cell": '# a "raw export\n' + GERMAN[:-3] + '"-1"\n',
    "a quotation mark in a title": 'Size in inch, "\n' + CSV,
    "a quotation mark in a title, and in a cell": 'Size in inch, "\n' + CSV[:-3] + '"-1"\n',
    "a separator at the end": CSV.replace("\n", ",\n"),
    "with the index of pandas": FRAME.to_csv(),
    "with the row names of R": FRAME.to_csv(index_label=False),
    "no name for the last column": CSV.replace(",label", "").replace("\n34,", "\n34.0,"),
    "shuffled rows of R": in_r(["3", "1", "4", "2"]),
    "resampled rows of R": in_r(["3", "3.1", "1", "3.2"]),
    "resampled rows in write.csv of R": '"",' + in_r(["3", "3.1", "1", "3.2"]).replace(" ", ","),
    "saved twice by pandas": FRAME.rename_axis("Unnamed: 0").reset_index().to_csv(),
    "with an Id": FRAME.set_axis([7, 3, 7, 12]).rename_axis("Id").to_csv(),
    "with an identifier at the end": labelled(1, 0).replace("label", "ill").replace("\n", ",id\n"),
    "with unique codes": FRAME.set_axis([*"pqrs"]).rename_axis("patient_id").to_csv(),
    "spaces, and a tab": "34 1250.5 0\tyes\n51 0 -1.8\tno\n29 980.25 1.5\tyes\n44 0.125 0\tno\n",
    "y before numbered features": FRAME.iloc[:, [3, 0, 1, 2]]
    .set_axis(["y", "x1", "x2", "x3"], axis=1)
    .to_csv(index=False),
    "no name for a first column of features": CSV.replace("age", "").replace("\n34,", "\n34.0,"),
    "columns that pandas has numbered": pd.DataFrame(FRAME.to_numpy()).to_csv(index=False),
}
REFUSED = {
    "line 3 of data: the column income has no value": CSV.replace("51,0,", "51,,"),
    "line 4 of data: the column größe has no value": CSV.replace("1.5", "NA"),
    "line 2 of data: the column age has '34 years'": CSV.replace("34", "34 years"),
    "line 5 of data: the column label has no value": CSV[:-3] + "\n",
    "the column kind has 'yes'.* set task.label": "kind,a,b\nyes,1,0\nno,2,1\n",
    "line 6 of data: the column age has 'Total'": CSV + "Total,2230,0,0\n",
    "line 3 of data: the column label has 'x'": CSV.replace("-1\n", "x\n", 1),
    "line 1 of data: the column 1 has '#REF!'": CSV.partition("\n")[2].replace("34", "#REF!"),
    "line 1 of data: the column 2 has no value": "7,,,\n" + CSV.partition("\n")[2],
    "row 3 of data: the column b has no value": '"a\n(mg)",b,label\n1,2,0\n3,,1\n',
    "Expected 4 fields in line 4, saw 5": CSV.replace("1.5,", "1.5,7,"),
    "1,250 may have a decimal comma, or one between": "a;label\n1,250;1\n12,000;0\n",
    "line 3 of data: the column a has '1.250,5'": "a;b;label\n0,5;1;1\n1.250,5;2;0\n",
    "two columns have the name 'age'": CSV.replace("income", "Age"),
    "label or class of data may be the label": CSV.replace("label", "class").replace(
        "age", "label"
    ),
    "line 3 must be a number and features in ascending order": LIBSVM.replace("1:29", "4:29"),
    "line 1 must be a number and features": LIBSVM.replace("+1", "yes"),
    "classes need 2 to 1000 labels.* 4: 0.5, 1.5": "a,b\n1,0.5\n2,1.5\n3,2.5\n4,3.5\n",
    "classes need 2 to 1000 labels.* 1: 1": labelled(1, 1),
    "no line with numbers": "",
    "needs a column of labels and one of features": "1\n2\n",
    "ended before the end-of-stream": gzip.compress(CSV.encode())[:-12],
    "it has 2 files": zipped(train=CSV, test=CSV),
    "it is a spreadsheet": zipped(**{"[Content_Types].xml": ""}),
    "bytes that are not text": bytes(range(256)),
    "at most 268,435,456 numbers.* 2 rows or more": "1 1:1\n0 900000000:1\n",
}

# A file with two readings, and for each the options that choose it, with the features and the
# label that result.
COORDINATES = "x,y,z,heat\n1,0,3,1\n4,1,6,0\n"
AMBIGUOUS = {
    "y or heat of data may be the label; set task.label": (
        COORDINATES,
        [({"label": "heat"}, 3, "heat"), ({"label": "y"}, 3, "y")],
    ),
    "c or outcome of data may be the label": (
        "Outcome,b,c\n1,0.5,0\n0,1.5,1\n",
        [({"label": "outcome"}, 2, "outcome"), ({"label": "c"}, 2, "c")],
    ),
    "names 4 of 5 columns; set task.row_names": (
        FRAME.set_axis([2, 0, 3, 1]).to_csv(index_label=False),
        [({"row_names": True}, 3, "label"), ({"row_names": False, "label": 5}, 4, "5")],
    ),
    "may be column names or data; set task.header": (
        "2019,2020,2021\n5,6,1\n7,8,0\n",
        [({"header": True}, 2, "2021"), ({"header": False}, 2, "3")],
    ),
    **{
        f"the column {name} of data seems to number the rows.* task.ignore, or to task.keep": (
            sorted_by_class(**{name: numbers}),
            [({"ignore": [name]}, 2, "kind"), ({"keep": [name]}, 3, "kind")],
        )
        for name, numbers in {
            "passengerid": np.arange(24) + 892,
            "_c0": np.arange(24) * 7 % 24,
            "no": np.arange(24) * 3 // 2,
        }.items()
    },
    "'setsoa' in 1 of 25 rows, which may be a misspelling of 'setosa'.* task.classes=3": (
        sorted_by_class(["setosa", "virginica"] * 12 + ["setsoa"]),
        [({"classes": 3}, 2, "kind")],
    ),
    "has 24 values in 24 rows, so it may not hold classes": (
        sorted_by_class(np.arange(24) ** 2, grade=[1, 2] * 12),
        [({"label": "grade"}, 3, "grade"), ({"model": "linear"}, 3, "kind")],
    ),
}


@pytest.fixture
def saved(tmp_path):
    def save(content, name="data"):
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return str(tmp_path / name)

    return save


def lists(data):
    return [part.tolist() for part in data.tensors]


@pytest.mark.parametrize("form", SAME)
def test_a_file_as_people_save_it_gives_the_clean_table(form, saved):
    assert lists(table(2, 0, file=saved(SAME[form])).train) == [FEATURES, CLASSES]


@pytest.mark.parametrize("index", [None, "age"])
def test_parquet_gives_the_clean_table(index, saved):
    pytest.importorskip("pyarrow")
    frame = FRAME.assign(label=pd.Categorical(["yes", "no"] * 2))
    content = (frame.set_index(index) if index else frame).to_parquet()
    assert lists(table(2, 0, file=saved(content)).train) == [FEATURES, CLASSES]


@pytest.mark.parametrize("message", REFUSED)
def test_a_file_that_is_wrong_or_unclear_is_refused_with_its_cause(message, saved):
    with pytest.raises(UserError, match=message):
        table(2, 0, file=saved(REFUSED[message]))


@pytest.mark.parametrize("message", AMBIGUOUS)
def test_two_plausible_readings_stop_the_run_until_an_option_decides(message, saved):
    content, readings = AMBIGUOUS[message]
    with pytest.raises(UserError, match=message):
        table(2, 0, file=saved(content))
    for options, features, label in readings:
        task = table(2, 0, file=saved(content), **options)
        assert task.train.tensors[0].shape[1] == features
        assert f"the label is the column {label}," in task.description
    model = "logistic" if "kind" in content else "linear"
    assert table(2, 0, file=saved(content), reading=1, model=model).description


@pytest.mark.parametrize(("labels", "rare"), [((0, 1), 11), (("c1", "c2"), "c3"), ("ab", "maybe")])
def test_a_class_with_very_few_rows_gets_a_warning(labels, rare, saved):
    file = saved(sorted_by_class([*labels] * 12 + [rare]))
    (warning,) = table(2, 0, file=file).warnings
    assert f"very few rows: {rare} (1)" in warning
    assert not table(2, 0, file=file, classes=3).warnings
    with pytest.raises(UserError, match=r"task.classes: is 2, but .* has 3 classes"):
        table(2, 0, file=file, classes=2)


def test_parquet_columns_of_lists_and_of_spark_vectors_are_features(saved):
    pytest.importorskip("pyarrow")

    def parquet(features):
        return saved(pd.DataFrame({"features": features, "label": CLASSES}).to_parquet())

    dense = [{"type": 1, "size": None, "indices": None, "values": row} for row in FEATURES]
    sparse = {"type": 0, "size": 3, "indices": [0, 1], "values": FEATURES[3][:2]}
    for features in FEATURES, [*dense[:3], sparse]:
        assert lists(table(2, 0, file=parquet(features)).train) == [FEATURES, CLASSES]
    for last in [1.0], None, [1.0, None, 2.0]:
        with pytest.raises(UserError, match="row 4 of data: the column features needs lists"):
            table(2, 0, file=parquet([*FEATURES[:3], last]))
    with pytest.raises(UserError, match="row 1 of data: the column features needs lists"):
        table(2, 0, file=parquet([{"other": 1}] * 4))
    with pytest.raises(UserError, match="the column features of data has lists"):
        table(2, 0, file=parquet(FEATURES), label="features")


def test_files_without_a_header_need_the_same_number_of_columns(saved):
    train, test = saved("5,7,1\n6,9,0\n"), saved("3,5,1,0\n4,6,0,1\n", "test")
    with pytest.raises(UserError, match="test needs the 3 columns of data, but has 4"):
        table(2, 0, file=train, test_file=test)


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_a_file_beyond_the_limit_is_refused_before_it_is_parsed(pack, saved, monkeypatch):
    monkeypatch.setattr(table_files, "MAX_BYTES", 1000)
    monkeypatch.delattr(table_files, "_read_text")
    with pytest.raises(UserError, match="at most 1,000 bytes, unpacked"):
        table(2, 0, file=saved(pack(LIBSVM.encode() * 100)))


def test_too_many_numbers_are_refused_before_they_are_parsed(saved, monkeypatch):
    monkeypatch.setattr(table_files, "MAX_NUMBERS", 10)
    monkeypatch.delattr(pd, "read_csv")
    with pytest.raises(UserError, match="at most 10 numbers"):
        table(2, 0, file=saved(CSV))


def test_libsvm_files_get_the_features_of_both(saved):
    train, fewer, more = saved(LIBSVM), saved("-1 2:7\n", "fewer"), saved("1 4:7\n", "more")
    assert lists(table(2, 0, file=train, test_file=fewer).test) == [[[0, 7, 0]], [0]]
    task = table(2, 0, file=train, test_file=more)
    assert lists(task.test) == [[[0, 0, 0, 7]], [1]]
    assert lists(task.train)[0] == [[*row, 0] for row in FEATURES]


def test_a_test_file_has_the_columns_labels_and_scale_of_the_training_file(saved):
    train, test = saved(CSV), saved("Label;Größe;Age;Income\n-1;-1,8;51;0\n", "test")
    task = table(2, 0, file=train, test_file=test, standardize=True)
    scaled = (FEATURES - np.mean(FEATURES, axis=0)) / np.std(FEATURES, axis=0)
    np.testing.assert_allclose(task.train.tensors[0], scaled, rtol=1e-13)
    np.testing.assert_allclose(task.test.tensors[0], scaled[1:2], rtol=1e-13)
    assert lists(task.test)[1] == [0]
    with pytest.raises(UserError, match="test needs the columns of data, but lacks größe"):
        table(2, 0, file=train, test_file=saved("age,income,label\n1,2,1\n", "test"))
    with pytest.raises(UserError, match=r"has 0.0, and the training rows have only \[-1.0, 1.0\]"):
        table(2, 0, file=train, test_file=saved(labelled(1, 0), "test"))


def test_columns_are_chosen_by_name_or_place(saved):
    file = saved(FRAME.assign(site=["Zurich", "Bern", "zurich ", "Zurich"]).to_csv())
    task = table(
        2, 0, file=file, test_file=file, worker="Site", label=2, ignore=[3], model="linear"
    )
    assert lists(task.train) == [[[0, 1], [-1.8, -1], [1.5, 1], [0, -1]], [34, 51, 29, 44]]
    for shards in task.shards, task.test_shards:
        assert [shard.tolist() for shard in shards] == [[1], [0, 2, 3]]
    with pytest.raises(UserError, match=r"names 2 workers \(bern, zurich\).*set workers=2"):
        table(3, 0, file=file, worker="site")
    with pytest.raises(UserError, match=r"task.worker: .* did you mean 'site'"):
        table(2, 0, file=file, worker="sites")
    with pytest.raises(UserError, match=r"regression needs numbers .* 'zurich'"):
        table(2, 0, file=file, label="site", model="linear")
    gap = saved("a,,b,c\n1,,0,3\n2,,1,4\n")
    assert lists(table(2, 0, file=gap, label=3).train) == [[[1, 3], [2, 4]], [0, 1]]
    queries = saved("1 qid:7 1:2\n0 qid:3 2:1\n1 qid:7 1:4\n")
    task = table(2, 0, file=queries, worker="qid")
    assert [shard.tolist() for shard in task.shards] == [[1], [0, 2]]
    assert lists(task.train)[0] == [[2, 0], [0, 1], [4, 0]]


def test_the_option_header_decides_where_names_are_numbers(saved):
    file = saved("2019,2020,2021\n5,6,1\n7,8,0\n")
    assert lists(table(2, 0, file=file, header=True, label="2021").train)[0] == [[5, 6], [7, 8]]
    file = saved("0,1,2\n5,6,1\n")
    assert lists(table(2, 0, file=file, header=False).train)[0] == [[0, 1], [5, 6]]


def autograd_gradient(task, x):
    torch.nn.utils.vector_to_parameters(x, (model := task.model.double()).parameters())
    loss = task.compute(model, task.train.tensors)[0]
    return torch.cat([g.flatten() for g in torch.autograd.grad(loss, [*model.parameters()])])


@pytest.mark.parametrize("dense", [convex.MAX_DENSE, 0])
@pytest.mark.parametrize(
    ("name", "model", "l2"),
    [
        ("breast_cancer", {"name": "logistic"}, 1e-3),
        ("wine", {"name": "logistic"}, 1e-2),
        ("iris", {"name": "logistic", "bias": False}, 1e-4),
        ("diabetes", {"name": "linear"}, 0.0),
    ],
)
def test_the_gradient_of_the_task_is_zero_at_the_optimum(name, model, l2, dense, monkeypatch):
    monkeypatch.setattr(convex, "MAX_DENSE", dense)
    task = table(2, 0, sklearn=name, model=model, l2=l2, standardize=True)
    assert autograd_gradient(task, task.solve(*task.train.tensors)).norm() < 1e-11


def test_the_optimum_is_that_of_scikit_learn_also_with_features_of_very_different_size():
    task = table(2, 0, sklearn="breast_cancer", model={"name": "logistic", "bias": False}, l2=0.01)
    x, y = task.train.tensors
    theirs = LogisticRegression(
        alpha=0.01 * len(x), fit_intercept=False, solver="newton-cholesky", tol=1e-12
    ).fit(x.numpy(), y.numpy())
    np.testing.assert_allclose(task.solve(x, y), theirs.coef_[0], atol=1e-7)


def test_of_many_optima_it_is_the_shortest_and_separable_classes_have_none():
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(60, 3, generator=generator, dtype=torch.float64)
    x, y = torch.cat([x, 1000 * x[:, :1]], dim=1), torch.randn(60, generator=generator).double()
    options = {"outputs": 1, "l2": 0.0, "bias": False}
    found = convex.optimum(x, y, loss="squares", **options)
    np.testing.assert_allclose(found, torch.linalg.pinv(x, rtol=1e-12) @ y, rtol=1e-7)
    assert convex.optimum(x, y, loss="logistic", **options) is not None
    assert convex.optimum(x, x[:, 1], loss="logistic", **options) is None
    rare = (torch.arange(60) == y.argmax()).double().unsqueeze(1)  # a feature of one class only
    assert convex.optimum(torch.cat([x, rare], dim=1), y, loss="logistic", **options) is None


IRIS = {
    "workers": 5,
    "steps": 400,
    "dtype": "float64",
    "task": {"name": "table", "sklearn": "iris", "standardize": True, "l2": 0.1, "batch_size": 30},
    "optimizer": {"name": "sgd", "lr": 0.6},
    "algorithm": {"name": "scaffold", "period": 4},
    "network": {"compute_ms": 1},
    "record": {"every": 400},
}


class Listener(Watcher):
    def __init__(self):
        self.lines = []

    def say(self, line):
        self.lines.append(line)


@pytest.mark.parametrize("changes", [{}, {"task.validation": 0.2, "task.batch_size": 24}])
def test_a_run_reaches_the_optimum_of_the_samples_that_its_workers_have(changes):
    last = decentral.run(IRIS, **changes).metrics.iloc[-1]
    assert last.distance_to_optimum < 1e-10
    assert 0 <= last.optimality_gap < 1e-15


@pytest.mark.parametrize("dtype", ["float64", "float32"])
def test_the_gap_is_the_pooled_loss_above_its_least(dtype, saved):
    file = saved("x,site,y\n" + "1,a,0\n" * 9 + "1,b,1\n")
    task = {
        "name": "table",
        "file": file,
        "worker": "site",
        "model": {"name": "linear", "bias": False},
    }
    keys, listener = IRIS | {"workers": 2, "task": task, "dtype": dtype}, Listener()
    last = decentral.run(keys, watcher=listener).metrics.iloc[-1]
    found = last[["train_loss_of_mean", "optimality_gap", "distance_to_optimum"]]
    np.testing.assert_allclose([*found], [0.5**2 / 2, 0.4**2 / 2, 0.4], rtol=1e-5)
    assert "workers have 1 to 9 samples, but equal weights" in listener.lines[2]
    assert decentral.run(keys, weighting="samples").metrics.optimality_gap.iloc[-1] < 1e-12


def test_test_and_validation_rows_are_taken_from_each_worker(saved):
    file = saved("x,site,y\n" + "".join(f"{i % 7},{'ab'[i >= 40]},{i}\n" for i in range(50)))
    task = {"name": "table", "file": file, "worker": "site", "model": "linear", "standardize": True}
    keys = IRIS | {"workers": 2, "task": task | {"test_fraction": 0.2, "validation": 0.25}}
    experiment, other_seed = (build(load(keys, {"seed": seed})) for seed in (0, 1))
    (x, train), (_, test) = experiment.task.train.tensors, experiment.task.test.tensors
    parts = [*(train[s] for s in experiment.data.shards), train[experiment.split.validation], test]
    by_site = [[int((part < 40).sum()), int((part >= 40).sum())] for part in parts]
    assert by_site == [[24, 0], [0, 6], [8, 2], [8, 2]]
    assert torch.cat(parts).sort().values.tolist() == [*range(50)]
    assert torch.equal(test, other_seed.task.test.tensors[1])
    assert x.mean().item() == pytest.approx(0, abs=1e-12)  # standardized without the test rows
    assert "10 test rows" in experiment.task.description
    assert "task.rows" not in experiment.task.description
    with pytest.raises(UserError, match=r"task\.test_fraction: cannot be combined"):
        build(load(keys, {"task.test_file": file}))


def test_test_rows_are_taken_from_each_class():
    task = table(2, 0, sklearn="iris", test_fraction=0.2)
    assert torch.bincount(task.test.tensors[1]).tolist() == [10, 10, 10]


def test_by_target_gives_each_worker_a_range_of_the_targets():
    task = {"name": "table", "sklearn": "diabetes", "model": "linear", "validation": 0.1}
    experiment = build(load(IRIS | {"task": task | {"partition": {"kind": "by_target"}}}))
    targets = experiment.task.train.tensors[1]
    ends = sorted(
        (targets[s].min().item(), targets[s].max().item()) for s in experiment.data.shards
    )
    assert len(ends) > 1
    assert (np.diff(np.ravel(ends)) >= 0).all()


def test_without_an_optimum_a_run_says_so_and_records_no_gap():
    listener = Listener()
    metrics = decentral.run(IRIS, steps=1, watcher=listener, **{"task.l2": 0.0}).metrics
    assert "optimality_gap" not in metrics
    assert "add an L2 term" in listener.lines[2]


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"optimizer.weight_decay": 0.1}, "weight_decay=0.1"),
        ({"optimizer.name": "adamw"}, "weight_decay=0.01"),
        ({"gradient.clip_norm": 0.1}, "gradient.clip_norm"),
        ({"algorithm.clip_changes": 2.0}, "algorithm.clip_changes"),
        ({"pace": "by_speed"}, "pace=by_speed"),
        ({"optimizer.name": "adam"}, None),
    ],
)
def test_a_run_names_the_settings_that_keep_it_from_the_optimum(changes, cause):
    summary = decentral.run(IRIS, steps=1, **{"algorithm.name": "local_sgd"}, **changes).summary
    assert [cause in line for line in summary.get("warnings", ())] == [True] * (cause is not None)


def test_a_run_prints_and_records_what_it_has_read(saved):
    frame = FRAME.assign(id=[4, 5, 6, 7], site=[*"abab"])
    task = {"name": "table", "file": saved("Survey\n" + frame.to_csv()), "l2": 0.1}
    task |= {"worker": "site", "ignore": ["income"]}
    task["test_file"] = saved(frame.assign(note="x").iloc[:3].to_csv(), "test")
    listener = Listener()
    summary = decentral.run(IRIS, workers=2, steps=1, task=task, watcher=listener).summary
    assert listener.lines[1:] == [summary["data"]]
    assert summary["data"] == (
        "data: 4 rows, 2 features; the label is the column label, with 2 classes: -1 (2), 1 (2);"
        " the worker is the column site; left out: the row names in column 1, 1 line above the"
        " table, the column income, the column id (an identifier); test: 3 test rows, also without"
        " the column note"
    )
    assert table(2, 0, sklearn="diabetes", model="linear", rows=441).description == (
        "diabetes: 441 rows, 10 features; the label is the column target, with numbers from 25 to"
        " 346; left out: 1 row (task.rows)"
    )


@pytest.mark.slow
def test_a_run_resumes_after_its_table_has_moved(saved, tmp_path):
    keys = IRIS | {"workers": 2, "steps": 8, "checkpoint": {"every": 4}}
    keys["task"] = {"name": "table", "file": saved(sorted_by_class()), "batch_size": 3}
    whole, out = decentral.run(keys).model.weight, tmp_path / "run"
    decentral.run(keys, steps=4, out=out)
    moved = (tmp_path / "data").rename(tmp_path / "moved")
    with pytest.raises(UserError, match=r"data does not exist; if it has moved, add task\.file="):
        decentral.resume(out)
    with pytest.raises(UserError, match=r"keeps its task\.file"):
        decentral.resume(out, **{"task.file": saved(CSV, "other")})
    decentral.resume(
        out, **{"task.file": str(moved)}
    )  # no step, so the checkpoint has the old path
    assert torch.equal(decentral.resume(out, steps=8).model.weight, whole)


@pytest.mark.slow
@pytest.mark.parametrize("content", [sorted_by_class(id=range(24)), COORDINATES], ids=["id", "y"])
def test_a_run_of_version_0_3_resumes_with_its_own_reading(content, saved, tmp_path, monkeypatch):
    keys = IRIS | {"workers": 2, "steps": 12, "checkpoint": {"every": 4}}
    keys["task"] = {"name": "table", "file": saved(content), "batch_size": 1}
    with monkeypatch.context() as old:
        old.setitem(table.__kwdefaults__, "reading", 1)
        whole = decentral.run(keys).model.weight
        decentral.run(keys, steps=4, out=tmp_path / "run")
    as_format(tmp_path / "run", 4)
    assert whole.shape[1] == 3
    for steps in 4, 8, 12:
        resumed = decentral.resume(tmp_path / "run", steps=steps)
    assert torch.equal(resumed.model.weight, whole)


@pytest.mark.parametrize("regression", [False, True])
def test_an_mlp_learns_a_table(regression):
    model = {"name": "mlp", "hidden": [8], "regression": regression}
    changes = {"task.model": model, "task.l2": 1e-4, "optimizer.lr": 0.1, "steps": 200}
    metrics = decentral.run(IRIS, **changes).metrics
    assert metrics.train_loss_of_mean.iloc[-1] < (0.05 if regression else 0.2)
    assert "optimality_gap" not in metrics


def test_files_beside_the_config_are_found_from_another_folder(saved):
    saved(LIBSVM), saved(LIBSVM, "data.t")
    config = saved(
        "workers: 2\nsteps: 1\nalgorithm: parallel_sgd\noptimizer: {name: sgd, lr: 1.0e-6}\n"
        "task: {name: table, file: data, test_file: data.t, l2: 0.1}",
        "config.yaml",
    )
    assert decentral.run(config).metrics.eval_accuracy.iloc[-1] == 1


@pytest.mark.parametrize("row", ["#DIV/0!,0.5,good", "#REF!,#REF!,bad", "-,0.5,good", "x,,bad"])
def test_a_damaged_first_row_is_read_like_a_damaged_later_row(row):
    lines = [f"0.{i}1,0.{i}7,{'good' if i % 2 else 'bad'}" for i in range(9)]
    first, later = (
        layout_of("\n".join(["ratio,size,label", *lines[:n], row, *lines[n:]]), Hints())
        for n in (0, 3)
    )
    assert first == later
    assert (first.skipped, first.names) == (1, ["ratio", "size", "label"])


@pytest.mark.parametrize("cell", ['="a;b"', 'tags:"a;b"', '["a|b"]'])
def test_a_quotation_within_a_cell_has_no_separator(cell, tmp_path):
    (file := tmp_path / "x.csv").write_text("a,name,y\n" + f"0.5,{cell},1\n" * 4)
    frame = table_files.read(str(file), "task.file", Hints()).frame
    assert frame.to_numpy().tolist() == [[0.5, cell, 1]] * 4


@pytest.mark.parametrize("title", ["", "Films\n"])
@pytest.mark.parametrize("cell", ["a|b", "a; b", "3|17|5"])
def test_the_header_decides_the_separator(title, cell, tmp_path):
    (file := tmp_path / "x.csv").write_text(title + "a,tags,y\n" + f"0.5,{cell},1\n" * 4)
    frame = table_files.read(str(file), "task.file", Hints()).frame
    assert frame.to_numpy().tolist() == [[0.5, cell, 1]] * 4


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "cp1252"])
def test_a_file_is_not_held_in_memory(encoding, tmp_path):
    text = "name,y €\r\n" + f"{'x' * 1000},1\r\n" * 20_000
    (file := tmp_path / "x.csv").write_bytes(text.encode(encoding))
    tracemalloc.start()
    try:
        frame = table_files.read(str(file), "task.file", Hints()).frame
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert ([*frame], len(frame)) == (["name", "y €"], 20_000)
    assert peak < len(text)
