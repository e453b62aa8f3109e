"""The configs and graph files that come with decentral, which can be used by name."""

from pathlib import Path

PACKAGE = Path(__file__).parents[1]


def shipped_config(name: str | Path) -> Path | None:
    """Return the path of a shipped config, such as `quickstart` or `compare/digits`, or None."""
    return _find("configs", f"{name}.yaml")


def shipped_graph(name: str) -> Path | None:
    """Return the path of a shipped graph, such as `abilene`, or None."""
    return _find("topologies", f"{name}.gml")


def _find(folder: str, file: str) -> Path | None:
    """Look for `folder/file` inside the package (if installed) or next to it (in a checkout)."""
    if Path(file).is_absolute() or ".." in Path(file).parts:
        return None
    folders = (PACKAGE / folder, PACKAGE.parent / folder)
    return next((path / file for path in folders if (path / file).is_file()), None)
