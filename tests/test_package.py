"""The installed package, without the checkout beside it."""

import importlib.metadata
import os
import re
import shlex
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
import yaml

from decentral.utils.imports import install_command
from decentral.utils.version import VERSION

ROOT = Path(__file__).parents[1]


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    """Runs a command of the wheel, in an environment with nothing else but its dependencies."""
    pytest.importorskip("build")
    folder = tmp_path_factory.mktemp("installed")
    build = [sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", folder, ROOT]
    subprocess.run(build, check=True, capture_output=True)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder / "venv"], check=True)
    paths = {"base": str(folder / "venv"), "platbase": str(folder / "venv")}
    packages = Path(sysconfig.get_path("purelib", vars=paths))
    # The .pth files in that folder are not read, so the checkout is not found.
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    pip = [sys.executable, "-m", "pip", "--python", folder / "venv" / "bin" / "python"]
    wheel = next(folder.glob("*.whl"))
    subprocess.run([*pip, "install", "-q", "--no-deps", "--no-index", wheel], check=True)
    (folder / "empty").mkdir()

    def run(*words):
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        command = [folder / "venv" / "bin" / words[0], *words[1:]]
        return subprocess.run(
            command, cwd=folder / "empty", env=environment, capture_output=True, text=True
        )

    return run


@pytest.mark.system
def test_the_installed_package_finds_its_configs_and_graphs_by_name(installed):
    where = installed("python", "-c", "import decentral; print(decentral.__file__)")
    assert "site-packages/decentral" in where.stdout
    assert str(ROOT) not in where.stdout
    assert Path(where.stdout.strip()).with_name("py.typed").exists()
    done = installed("decentral", "run", "quickstart", "engine=sim", "steps=20", "topology=abilene")
    assert done.returncode == 2
    assert "abilene.gml has 11 nodes, but workers is 8" in " ".join(done.stderr.split())


START_CONFIGS = """
import sys, torch
from decentral.analysis.sweeps.spec import read_sweep
from decentral.config.reading import load, open_config
from decentral.engines.experiment import build
from decentral.records import data_files
from decentral.tasks import image_data

x, y = torch.zeros(3200, 3, 32, 32, dtype=torch.uint8), torch.arange(3200) % 10
image_data.IMAGES["cifar10"] = lambda: image_data.Images(x, y, x[:20], y[:20])  # no download
for name in sys.argv[1:]:
    print(name)
    if "compare" in open_config(name)[0]:
        sweep = read_sweep(name, {"compare.seeds": 1, "compare.finalists": None})
        configs = [point.config for point in sweep.points]
    else:
        configs = [load(name)]
    # Only files can be missing from a wheel. test_config.py builds the other configs.
    for config in {path: each for each in configs for path in data_files.paths(each)}.values():
        build(config, check=False)
"""


@pytest.mark.system
def test_every_shipped_config_finds_its_files_in_the_installed_package(installed):
    folder = ROOT / "configs"
    names = [str(path.relative_to(folder).with_suffix("")) for path in folder.rglob("*.yaml")]
    done = installed("python", "-c", START_CONFIGS, *names)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "paper/deep_text" in done.stdout


@pytest.mark.nightly
def test_the_installed_package_runs_compares_and_draws(installed):
    for command in (
        "run quickstart engine=sim steps=20 workers=11 topology=abilene network.file=abilene"
        " --out run",
        "compare compare/digits steps=20 compare.seeds=1 compare.grid.optimizer.lr=[0.1]"
        " compare.grid.topology.name=[ring] --out sweep --no-figures",
        "topology geant",
        "figure run --out loss.png",  # needs the packaged style sheet
    ):
        done = installed("decentral", *command.split())
        assert done.returncode == 0, done.stderr


def test_all_files_name_the_same_version():
    version = importlib.metadata.version("decentral")
    citation = yaml.safe_load((ROOT / "CITATION.cff").read_text())
    assert citation["version"] == version == VERSION
    assert f"\n## {version}, " in (ROOT / "CHANGELOG.md").read_text()


def test_no_install_command_asks_the_index_for_decentral_or_for_other_versions_than_it_needs():
    project = (ROOT / "pyproject.toml").read_text()
    folders = ("decentral", "docs", "examples", "benchmarks", "launch")
    files = [*ROOT.glob("*.md"), *(path for name in folders for path in (ROOT / name).rglob("*"))]
    texts = [path.read_text() for path in files if path.suffix in (".py", ".md", ".ipynb")]
    commands = [found for text in texts for found in re.findall(r"pip install ([^`\n]*)", text)]
    assert len(commands) > 20
    for command in commands:
        assert not re.match(r"['\"]?decentral", command)
        for requirement in re.findall(r"'([^' ]+>=[\d.]+)'", command):
            assert f'"{requirement}"' in project


def test_a_message_installs_the_packages_of_an_extra_into_this_python():
    words = [sys.executable, "-m", "pip", "install"]
    assert shlex.split(install_command("datasets")) == [*words, "datasets>=5.3", "pillow>=13.1"]
    assert shlex.split(install_command("cluster")) == [*words, "ray[default]>=2.61"]


def test_no_test_imports_from_the_file_of_another():
    for path in (ROOT / "tests").rglob("*.py"):
        imported = re.findall(r"^(?:from|import) (test_\w+)", path.read_text(), re.MULTILINE)
        assert {*imported} <= {path.stem}, path  # a script of a test may import that test
