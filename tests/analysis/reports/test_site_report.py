"""`decentral report` and `figure` of sites that train through a bucket."""

import pytest

import decentral
from decentral import UserError
from decentral.analysis.reports import write
from decentral.analysis.results import runs
from decentral.sites.files import RUN, FragmentFiles, create
from decentral.sites.manifests import NOBODY, Closed, Contribution, Head, Run
from decentral.sites.store import BucketStore
from tests.helpers.command_line import call

METHOD = {"algorithm.name": "diloco", "algorithm.period": 10, "the model": 7}


def write_rounds(folder, *rounds, fragment=0):
    """A bucket with these closed rounds: the contributions of each."""
    store = BucketStore(str(folder))
    create(store, RUN, Run(id=NOBODY, same=METHOD, parameters=[]))
    for number, counted in enumerate(rounds):
        closed = Closed(after=NOBODY, head=Head(number=number + 1), counted=counted)
        FragmentFiles(store, NOBODY, fragment).close(number, closed)
    return str(folder)


def contribution(site, steps, loss=1.0, tokens=0):
    return Contribution(id=NOBODY, site=site, steps=steps, tokens=tokens, loss=loss, size=8)


@pytest.fixture
def bucket(tmp_path):
    """Three sites, of which `cloud` misses the third round."""
    home, office = contribution("home", 10, 3.0, 100), contribution("office", 5, 1.5, 50)
    cloud = contribution("cloud", 4, 2.0, 40)
    everyone, faster = [cloud, home, office], [contribution("cloud", 6, 2.0, 60), home, office]
    return write_rounds(tmp_path / "run", everyone, faster, [home, office], everyone)


def test_rounds_are_the_records_of_a_run(bucket):
    [run] = runs.read_all([bucket])
    columns = {name: values.tolist() for name, values in run.columns.items()}
    losses = [45.5 / 19, 49.5 / 21, 37.5 / 15, 45.5 / 19]
    assert columns.pop("loss") == pytest.approx(losses)
    assert columns == {
        "step": [10, 20, 30, 40],
        "workers": [3, 3, 2, 3],
        "bytes_sent": [24, 48, 64, 88],
        "rounds_closed": [1, 2, 3, 4],
        "communication_rounds": [1, 2, 3, 4],
        "tokens_trained": [190, 400, 550, 740],
    }
    assert (run.config.algorithm.name, run.config.workers, run.config.steps) == ("diloco", 3, 40)


def test_the_bytes_are_those_of_all_fragments_of_the_model(tmp_path):
    for fragment in (0, 1):
        place = write_rounds(
            tmp_path, [contribution("a", 3)], [contribution("a", 4)], fragment=fragment
        )
    [run] = runs.read_all([place])
    assert run.columns["bytes_sent"].tolist() == [16, 32]


def test_the_report_says_who_is_missing(bucket, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    call(capsys, "report", bucket, "--no-figures")
    page = (tmp_path / "report" / "report.html").read_text()  # not in the bucket
    assert "4 rounds closed so far" in page
    table = page[page.index("<h2>Sites</h2>") :]
    head = "".join(f'<th scope="col">{name}</th>' for name in ("round", "cloud", "home", "office"))
    assert head in table
    for rounds, *cells in (
        ("1 to 2", "4 to 6", "10", "5"),
        ("3", "–", "10", "5"),
        ("4", "4", "10", "5"),
    ):
        told = "\n".join(f"<td>{cell}</td>" for cell in cells)
        assert f'<th scope="row">{rounds}</th>\n{told}' in table
    assert bucket in table


def test_runs_in_two_buckets_are_two_curves(bucket, tmp_path):
    other = write_rounds(tmp_path / "other", [contribution("a", 10)], [contribution("a", 10, 0.5)])
    page = write([bucket, other], tmp_path / "out", x="rounds", figures=False)
    assert "2 configurations compared" in page.read_text()


def test_a_figure_has_rounds_and_tokens_as_axes(bucket):
    for x, last in {"rounds": 4, "tokens": 740, "bytes": 88}.items():
        [axes] = decentral.figure(bucket, x=x, y="loss").axes
        assert axes.lines[0].get_xdata()[-1] == last


def test_a_loss_that_no_site_tells_is_left_out(tmp_path):
    place = write_rounds(
        tmp_path / "run", [contribution("a", 2, None)], [contribution("a", 2, None)]
    )
    [run] = runs.read_all([place])
    assert "loss" not in run.columns
    assert write([place], tmp_path / "out", figures=False).exists()


def test_a_place_without_rounds_is_refused(tmp_path):
    with pytest.raises(UserError, match=r"no round of .* is closed yet"):
        runs.read_all([write_rounds(tmp_path)])
    with pytest.raises(UserError, match="no site has started at"):
        runs.read_all([f"file://{tmp_path}/other"])
