"""The page of a report in a real browser: it draws, it answers, and it asks nobody for anything."""

import json
import math
import re
import shutil
import sys

import pytest

from decentral.analysis.reports import write
from decentral.config.reading import dump, load
from tests.helpers.command_line import call
from tests.helpers.fake_runs import record, write_run
from tests.helpers.pages import ROOT, blocks

webdriver = pytest.importorskip("selenium.webdriver")

HOSTILE = "<img src=x onerror=alert(1)>"
BROWSER = shutil.which("chromium") or shutil.which("google-chrome")
FLAGS = (
    *("--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
    "--host-resolver-rules=MAP * ~NOTFOUND",  # it would still look up its maker's hosts
)


@pytest.fixture
def browser():
    chromedriver = shutil.which("chromedriver")
    if BROWSER is None or chromedriver is None:
        pytest.skip("needs a browser: apt-get install chromium chromium-driver")
    options = webdriver.ChromeOptions()
    options.binary_location = BROWSER
    for flag in FLAGS:
        options.add_argument(flag)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL", "performance": "ALL"})
    made = webdriver.Chrome(options, webdriver.ChromeService(chromedriver))
    try:
        yield made
    finally:
        made.quit()


@pytest.fixture
def sweep(quick, tmp_path):
    """Parallel SGD, Gossip-AGA with a period that grows, and an optimizer with a hostile name."""
    methods = [{"name": "parallel_sgd"}, {"name": "gossip_aga"}, {"name": "gossip_aga"}]
    for place, method in enumerate(methods):
        for seed in (0, 1):
            folder = tmp_path / "runs" / f"{place}-{seed}"
            folder.mkdir(parents=True)
            keys = {"optimizer.name": HOSTILE} if place == 2 else {}
            config = load(quick, {"steps": 100, "seed": seed, "algorithm": method} | keys)
            rows = [
                {
                    "step": step,
                    "loss": (2 + seed + place) * math.exp(-step / 20),
                    "consensus_distance": 0.0 if place == 0 else step**-2.0,
                    "period": 4 + step // 30 if place == 1 else None,
                    "bytes_sent": step * (1000 + place),
                    "sim_time_s": step * 0.01,
                    "time_s": 1.0,
                    "lr": 0.1,
                    "workers": 4,
                    "eval_accuracy": 1 - math.exp(-step / 30) / (1 + seed),
                    HOSTILE: 1.0 + step,
                }
                for step in range(10, 101, 10)
            ]
            (folder / "config.yaml").write_text(dump(config))
            (folder / "metrics.jsonl").write_text("\n".join(json.dumps(row) for row in rows))
            (folder / "summary.json").write_text('{"status": "done"}')
    return tmp_path / "runs"


@pytest.mark.slow
def test_the_page_in_a_browser(browser, sweep, tmp_path):
    page = write([sweep], tmp_path / "out", figures=False)

    def emulate(scheme, media="", width=1200):
        feature = {"name": "prefers-color-scheme", "value": scheme}
        browser.execute_cdp_cmd(
            "Emulation.setEmulatedMedia", {"media": media, "features": [feature]}
        )
        size = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": False}
        browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)

    def ask(expression, *arguments):
        return browser.execute_script(f"return {expression}", *arguments)

    def click(selector):
        browser.execute_script("document.querySelector(arguments[0]).click()", selector)

    def lines():
        """The lines' corners, chart by chart."""
        return ask(
            "[...document.querySelectorAll('.chart')].map(chart =>"
            " [...chart.querySelectorAll('path.curve')].map(line => line.getAttribute('d')))"
        )

    def text(selector):
        return ask("document.querySelector(arguments[0]).textContent", selector)

    def brightness(selector="body"):
        colour = ask(
            "getComputedStyle(document.querySelector(arguments[0])).backgroundColor", selector
        )
        return sum(map(int, re.findall(r"\d+", colour)[:3])) / 3

    emulate("light")
    browser.get(page.as_uri())

    titles = ask("[...document.querySelectorAll('.chart h2')].map(title => title.textContent)")
    own_loss = "workers' loss on their own batches"
    assert titles == ["test accuracy", own_loss, "consensus distance", HOSTILE, "period H"]
    drawn = lines()
    assert [len(chart) for chart in drawn] == [3, 3, 2, 3, 1]  # zero has no place on a log axis
    assert "not above zero: parallel_sgd" in text("[data-chart='2'] svg")
    for corners in (line for chart in drawn for line in chart):
        assert re.fullmatch(r"M[\d.]+,[\d.]+(L[\d.]+,[\d.]+){9,}", corners)
    assert ask("document.querySelectorAll('.topology .worker').length") == 4

    click("[data-chart='2'] .log")  # a linear axis has a place for zero
    assert len(lines()[2]) == 3
    click("[data-group='2']")
    assert [len(chart) for chart in lines()] == [2, 2, 2, 2, 0]
    click("[data-group='2']")
    click("#none")
    assert "no curve chosen" in text("[data-chart='0'] svg")
    click("#all")
    click("[data-chart='2'] .log")
    assert lines() == drawn
    click("[data-chart='1'] .log")
    assert lines()[1] != drawn[1]
    click("[data-axis='bytes']")
    assert "bytes sent (kB)" in text("[data-chart='0'] svg")
    assert lines()[0] != drawn[0]

    plot = ask("document.querySelector('[data-chart=\"0\"] .plot')")
    webdriver.ActionChains(browser).move_to_element(plot).perform()
    assert not ask("document.getElementById('tip').hidden")
    told = text("#tip")
    assert all(label in told for label in ("kB", "parallel_sgd", "gossip_aga", HOSTILE))
    webdriver.ActionChains(browser).move_to_element(ask("document.querySelector('h1')")).perform()
    assert ask("document.getElementById('tip').hidden")

    assert brightness() > 200
    emulate("dark")
    assert brightness() < 60
    click("#theme")
    assert brightness() > 200
    click("#theme")
    assert brightness(".card") < 60
    emulate("dark", "print")
    assert brightness() > 250
    assert ask("getComputedStyle(document.querySelector('#axes')).display") == "none"
    assert len(browser.execute_cdp_cmd("Page.printToPDF", {})["data"]) > 20_000

    emulate("light", width=360)
    browser.get(page.as_uri())
    assert ask("document.documentElement.scrollWidth") <= 360
    assert [len(chart) for chart in lines()] == [3, 3, 2, 3, 1]

    assert browser.get_log("browser") == []
    messages = [json.loads(entry["message"])["message"] for entry in browser.get_log("performance")]
    asked = [
        m["params"]["request"]["url"]
        for m in messages
        if m["method"] == "Network.requestWillBeSent"
    ]
    assert set(asked) == {page.as_uri()}


@pytest.mark.slow
def test_costs_are_in_sight_and_each_chart_has_its_own_range(browser, quick, tmp_path):
    methods = [("local_sgd", 2, 0.9), ("gossip_pga", 2, 0.8), ("local_sgd", 4, 0.7)]
    for name, period, accuracy in methods:
        for seed in (0, 1):
            values = {"eval_accuracy": accuracy + seed / 77, "eval_accuracy_worst": 0.1 + seed / 77}
            others = ("eval_loss", "validation_loss", "validation_accuracy", "train_loss_of_mean")
            of_workers = ("eval_accuracy_workers", "own_accuracy_workers", "own_accuracy_worst")
            values |= dict.fromkeys([*others, *of_workers], 0.5 + seed / 77)
            rows = [record(step, 1.0 + seed / 77, **values) for step in (10, 20)]
            folder, algorithm = f"{name}-{period}-{seed}", {"name": name, "period": period}
            write_run(tmp_path / "runs" / folder, quick, rows, seed=seed, algorithm=algorithm)
    browser.set_window_size(1300, 900)
    browser.get(
        write(
            [tmp_path / "runs"], tmp_path / "out", baseline="local_sgd H=2", figures=False
        ).as_uri()
    )

    def of_all(selector, what):
        script = f"return [...document.querySelectorAll(arguments[0])].map(e => {what})"
        return browser.execute_script(script, selector)

    assert of_all(".scroll", "e.scrollWidth <= e.clientWidth")[:3] == [True] * 3
    heads = of_all("main thead th", "e.textContent")
    assert heads[2:5] == ["test accuracy", "bytes sent", "simulated time"]
    assert of_all(".key", "e.textContent") == ["local_sgd H=2", "local_sgd H=4", "gossip_pga"]
    labels = "[...e.querySelectorAll('[text-anchor=end]')].map(tick => tick.textContent)"
    ticks = dict(zip(of_all(".chart h2", "e.textContent"), of_all(".chart", labels), strict=True))
    assert float(ticks["workers' loss on their own batches"][0]) > float(ticks["test loss"][-1])
    # The worst worker does not squeeze the curves of the mean model.
    assert float(ticks["test accuracy"][0]) > float(ticks["test accuracy, worst worker"][-1])
    assert "before the step's average" in of_all(".chart small", "e.textContent")


# For each chart, the number of lines and points that are painted within its plot area.
VISIBLE_MARKS = """
return Object.fromEntries([...document.querySelectorAll('.chart')].map((chart) => {
  const area = chart.querySelector('svg').viewBox.baseVal;
  const isVisible = (mark) => {
    const style = getComputedStyle(mark), box = mark.getBBox();
    const paint = mark.tagName === 'circle' ? style.fill : style.stroke;
    const isInside = box.x < area.width && box.y < area.height && box.y + box.height > 0;
    return paint !== 'none' && box.width > 0 && isInside;
  };
  const count = (selector) => [...chart.querySelectorAll(selector)].filter(isVisible).length;
  const marks = [count('g > path.curve'), count('circle.point'), count('path.spread')];
  return [chart.querySelector('h2').textContent, marks];
}));
"""


@pytest.mark.slow
@pytest.mark.parametrize("evaluates_once", [False, True])
@pytest.mark.nightly
def test_every_chart_of_a_comparison_of_the_tutorials_model_shows_every_method(
    browser, runner, tmp_path, monkeypatch, capsys, evaluates_once
):
    for block in blocks(ROOT / "docs/tutorial.md"):
        if block.title:
            (tmp_path / block.title).write_text(block.text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.delitem(sys.modules, "mine", raising=False)
    grid = "compare.grid.algorithm.name=[gossip_pga, local_sgd, gossip_sgd, parallel_sgd]"
    words = "compare", "mine.yaml", grid, "compare.seeds=3", "--no-figures", "--out", "runs/mine"
    call(capsys, *words, *["record.evaluations=1"] * evaluates_once)
    del sys.modules["mine"]
    browser.get((tmp_path / "runs/mine/report/report.html").as_uri())
    methods = browser.execute_script("return document.querySelectorAll('.key').length")
    titles = browser.execute_script(
        "return [...document.querySelectorAll('.chart h2')].map((title) => title.textContent)"
    )
    assert (methods, len(titles), titles[0]) == (4, 9, "test accuracy")
    recorded = {
        "workers' loss on their own batches",
        "consensus distance, before averaging",
        "gradient norm before clipping",
        "samples per simulated second",
    }
    lines, points = [methods, 0, 0], [0, methods, methods]
    expected = {t: points if evaluates_once and t not in recorded else lines for t in titles}
    for axis in "epoch", "step", "bytes", "time", "rounds":
        browser.execute_script(f"document.querySelector('[data-axis={axis}]').click()")
        assert browser.execute_script(VISIBLE_MARKS) == expected, axis


@pytest.mark.slow
def test_the_charts_show_one_condition_at_a_time(browser, quick, tmp_path):
    for workers, lr in (4, 0.1), (4, 0.2), (16, 0.1):
        rows = [record(10, 2.0), record(20, 1.0)]
        write_run(tmp_path / f"{workers}-{lr}", quick, rows, workers=workers, optimizer__lr=lr)
    browser.get(write([tmp_path], tmp_path / "out", figures=False).as_uri())
    options = browser.find_elements("css selector", "#panel option")
    for option, count in zip(options, (2, 1), strict=True):
        option.click()
        keys = [key.text for key in browser.find_elements("css selector", ".key") if key.text]
        assert keys == ["lr 0.1", "lr 0.2"][:count]
        assert len(browser.find_elements("css selector", "[data-chart='0'] path.curve")) == count
