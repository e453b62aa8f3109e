"""Collects the user's source code that a run depends on, to detect when it has changed.

A config names user code as `module:function`. Its files are that module and whatever it imports
from the same folder, and a run directory stores their `hashes`. These cover only the
statements that a function uses, ignoring comments and layout, so unrelated functions in the same
file may change. No source is stored, because it may contain secrets.

A script is the module `__main__`. So is a notebook, whose definitions are treated as one file.
"""

import ast
import hashlib
import importlib.util
import os
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from decentral.config.schema import Config

FUNCTION = re.compile(r"(?!\d)\w+(\.(?!\d)\w+)*:(?!\d)\w+")
# The names that objects.py gives to an object, and to a function inside another one.
OBJECT = re.compile(r"__main__:<(\w+).*>")
INNER = re.compile(r"^([\w.]+:\w+)\.<locals>.*")
MAIN = "__main__"
DOCUMENTED = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
INSTALLED = ("site-packages", "dist-packages", Path(os.__file__).parent.name)
MAX_PARSED_FILES = 1024  # a sweep reads the files of a package again for each module that it names

# For each module: the spec of its import, and its source at that time. Later edits of the file do
# not affect this process until it imports the module again.
_imported: dict[str, tuple[Any, str]] = {}


def functions(config: Config) -> list[str]:
    """Return the user-defined functions in a config, as sorted `module:function` names.

    For an instance, such as a Task object, the name of its class is listed.
    """
    found = set()
    pending = [config.model_dump()]
    while pending:
        value: Any = pending.pop()
        if isinstance(value, str):
            value = INNER.sub(r"\1", OBJECT.sub(rf"{MAIN}:\1", value))
            if FUNCTION.fullmatch(value):
                found.add(value)
        elif isinstance(value, Mapping | list):
            pending += value.values() if isinstance(value, Mapping) else value
    parts = *config.optimizer.each.values(), config.lr_schedule
    for name in {part.name for part in parts if part is not None} & found:
        if (folder := _folder(name.partition(":")[0])) is not None and folder.name in INSTALLED:
            found.remove(name)  # it belongs to a library
    return sorted(found)


def read(functions: Sequence[str], *, as_imported: bool = False) -> dict[str, str]:
    """Read the source files that the user's functions depend on.

    Args:
        functions: names of the form `module:function`. Modules that do not exist are skipped.
        as_imported: return the source that this process runs, even if a file has changed since.

    Returns:
        The source of each file, by its path relative to the folder that Python imports it from.
    """
    texts: dict[str, str] = {}
    for function in functions:
        first = function.partition(":")[0]
        folder = _folder(first)
        if folder is None:
            continue
        pending = [first]
        while pending:
            module = pending.pop()
            path = _path(folder, module)
            if path is None or path in texts or not _is_user_module(module, first, folder):
                continue
            try:
                text = (
                    _main_text(functions) if module == MAIN else (folder / path).read_text("utf-8")
                )
            except OSError, ValueError:
                continue
            texts[path] = _text_of_import(module, text) if as_imported else text
            pending.append(module.rpartition(".")[0])
            pending += _imported_modules(texts[path], path)
    return texts


@lru_cache(maxsize=MAX_PARSED_FILES)
def _imported_modules(text: str, path: str) -> tuple[str, ...]:
    """Return the modules that the file `path` imports, or none if `text` is not valid Python."""
    try:
        tree = ast.parse(text)
    except SyntaxError, ValueError:
        return ()
    return tuple(name for node in ast.walk(tree) for name, _ in _imports(node, path))


def hashes(functions: Sequence[str], texts: Mapping[str, str]) -> dict[str, str]:
    """Hash the code of each of the `functions` and its dependencies. `texts` is from `read`."""
    return {
        function: hashlib.sha256(ascii(_used(function, texts)).encode()).hexdigest()
        for function in functions
    }


def changed(before: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Return the functions that differ in two results of `hashes`."""
    return [function for function in now if before.get(function) != now[function]]


def git_commit(function: str) -> str | None:
    """Return the commit that is checked out in the folder of a user's `function`, if any."""
    command = ["git", "rev-parse", "--verify", "HEAD"]
    folder = _folder(function.partition(":")[0])
    with suppress(OSError, subprocess.SubprocessError):  # git or the repository is missing
        done = subprocess.run(command, cwd=folder, capture_output=True, check=True, timeout=10)
        return done.stdout.decode().strip()
    return None


def until_run(texts: Mapping[str, str], later_runs: int = 0) -> dict[str, str]:
    """Return `texts` without the statements that follow a script's last call with `auto_resume`.

    They only use the result, for example for a plot, so editing them does not outdate the run.
    With `later_runs`, this number of calls at the end are omitted too.
    """
    script = f"{MAIN}.py"
    with suppress(KeyError, SyntaxError, ValueError, RecursionError, MemoryError):
        tree = ast.parse(texts[script])
        for node in [tree, *(each for each in tree.body if isinstance(each, ast.FunctionDef))]:
            runs = [
                (index, statement.value)
                for index, statement in enumerate(node.body)
                if isinstance(statement, ast.Assign | ast.Expr)
                and any(map(_is_resumable_run, ast.walk(statement)))
            ]
            if runs:
                index, call = runs[max(0, len(runs) - 1 - later_runs)]
                # Without its assignment, the call is a side effect, which `_used` follows.
                node.body[index:] = [ast.Expr(call)]
        return {**texts, script: ast.unparse(tree)}
    return dict(texts)


def _is_resumable_run(node: ast.AST) -> bool:
    """Return whether `node` is a call of `run` with the keyword `auto_resume`."""
    if not isinstance(node, ast.Call) or ast.unparse(node.func).rpartition(".")[2] != "run":
        return False
    return any(keyword.arg == "auto_resume" for keyword in node.keywords)


def differing_files(functions: Sequence[str], texts: Mapping[str, str]) -> list[str]:
    """Return the files of `texts` that this process imports with other code for `functions`.

    `texts` is the result of `read` in another process. A script itself travels by value.
    """
    modules = [f"{_module(path)}:*" for path in texts if _module(path) != MAIN]
    if any(function.startswith(f"{MAIN}:") for function in functions):
        functions = modules  # an object of the script may use any part of them
    here = read(modules)
    return [
        path
        for path, text in here.items()
        if text != texts.get(path)
        and hashes(functions, texts) != hashes(functions, {**texts, path: text})
    ]


def _used(function: str, texts: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the top-level statements that `function` depends on, as sorted (module, source).

    The result covers the function's definition, the definitions of all names that it uses
    (transitively), and the statements with side effects in those files. If a file is not valid
    Python, the result is (path, source) of every file instead.

    `function` has the form `module:function`, and `texts` is the result of `read`.
    """
    try:
        files = {_module(path): (path, _statements(text)) for path, text in texts.items()}
    except SyntaxError, ValueError, RecursionError, MemoryError:
        return sorted(texts.items())
    dependencies: set[tuple[str, str]] = set()
    seen: set[tuple[str, str]] = set()
    module, _, name = function.partition(":")
    pending = [(module, name)]
    while pending:
        module, name = pending.pop()
        if (module, name) in seen or module not in files:
            continue
        seen.add((module, name))
        pending += [(module, ""), (module.rpartition(".")[0], "")]
        path, statements = files[module]
        for statement in statements.get(name, ()):
            # Not `ast.dump`, which changes with the version of Python.
            dependencies.add((module, ast.unparse(statement)))
            for node in ast.walk(statement):
                pending += _imports(node, path)
                if isinstance(node, ast.Name):
                    pending.append((module, node.id))
                elif isinstance(node, ast.Constant) and str(node.value).isidentifier():
                    pending.append((module, str(node.value)))  # perhaps a type, or for getattr
    return sorted(dependencies)


@lru_cache(maxsize=MAX_PARSED_FILES)
def _statements(text: str) -> dict[str, list[ast.stmt]]:
    """Group a file's top-level statements, without docstrings, by the names that they define.

    The key "" lists statements that only have side effects, and the key "*" lists all statements.
    """
    tree = ast.parse(text)
    for node in ast.walk(tree):
        if isinstance(node, DOCUMENTED) and ast.get_docstring(node, clean=False) is not None:
            node.body = node.body[1:] or [ast.Pass()]
    by_name: dict[str, list[ast.stmt]] = {}
    for statement in tree.body:
        names = _defined(statement)
        for name in [*names, "*"] if names else []:
            by_name.setdefault(name, []).append(statement)
    return by_name


def _defined(statement: ast.stmt) -> list[str]:
    """Return the names that a statement defines. The name "" stands for any other side effect."""
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return [statement.name]
    if isinstance(statement, ast.Import | ast.ImportFrom):
        names = [alias.asname or alias.name.partition(".")[0] for alias in statement.names]
        return ["" if name == "*" else name for name in names]
    if isinstance(statement, ast.Assign | ast.AnnAssign):
        targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
        return [target.id if isinstance(target, ast.Name) else "" for target in targets]
    if isinstance(statement, ast.If) and "__name__" in ast.dump(statement.test):
        return []  # runs only if the file is a script
    return [""]


def _imports(node: ast.AST, path: str) -> Iterator[tuple[str, str]]:
    """Yield (module, name) for each name that the AST `node` imports; "*" is a whole module.

    `path` is the file that contains `node`, and is used to resolve relative imports.
    """
    if isinstance(node, ast.Import):
        yield from ((alias.name, "*") for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        package = path.split("/")[: -node.level] if node.level else []
        module = ".".join([*package, *filter(None, [node.module])])
        for alias in node.names:
            yield module, alias.name
            yield f"{module}.{alias.name}".lstrip("."), "*"  # it may be a module itself


def _module(path: str) -> str:
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def _main_text(functions: Sequence[str]) -> str:
    """Return the running script's source, or the notebook definitions that `functions` use."""
    main = sys.modules[MAIN]
    if not hasattr(main, "In"):
        return Path(str(main.__file__)).read_text("utf-8")
    definitions: dict[str, tuple[ast.stmt, str]] = {}
    for cell in main.In:  # the executed cells, in order of execution
        try:
            statements = ast.parse(cell).body
        except SyntaxError:
            continue
        for statement in statements:
            decorators = getattr(statement, "decorator_list", [])
            first = min(node.lineno for node in [statement, *decorators])
            lines = cell.splitlines()[first - 1 : statement.end_lineno]
            definitions |= dict.fromkeys(_defined(statement), (statement, "\n".join(lines)))
    pending = [function.partition(":")[2] for function in functions]
    used = set()
    while pending:
        name = pending.pop()
        if name in definitions and name not in used:
            used.add(name)
            nodes = ast.walk(definitions[name][0])
            pending += [node.id for node in nodes if isinstance(node, ast.Name)]
    texts = [text for name, (_, text) in definitions.items() if name in used]
    return "\n\n".join(dict.fromkeys(texts)) + "\n"


def _folder(module: str) -> Path | None:
    """Return the folder from which Python imports `module`, or None if there is none."""
    if module == MAIN:
        file = getattr(sys.modules[MAIN], "__file__", None)
        if file is None:
            return Path.cwd() if hasattr(sys.modules[MAIN], "In") else None
        return Path(file).absolute().parent
    try:
        spec = importlib.util.find_spec(module.partition(".")[0])
    except ImportError, ValueError:
        return None
    if spec is None:
        return None
    if spec.submodule_search_locations:
        return Path(next(iter(spec.submodule_search_locations))).absolute().parent
    return Path(spec.origin).absolute().parent if spec.has_location and spec.origin else None


def _path(folder: Path, module: str) -> str | None:
    """Return the file of `module` relative to `folder`, or None if it is not there."""
    if module == MAIN:
        return f"{MAIN}.py"
    place = module.replace(".", "/")
    paths = (f"{place}/__init__.py", f"{place}.py") if module else ()
    return next((path for path in paths if (folder / path).is_file()), None)


def _is_user_module(module: str, first: str, folder: Path) -> bool:
    """Return whether `module`, found in `folder`, is the user's code rather than a library.

    `first` is the module that the config names. In a folder of installed packages, only the package
    of `first` counts as the user's code.
    """
    package = module.partition(".")[0]
    if package == "decentral":
        return False
    return folder.name not in INSTALLED or package == first.partition(".")[0]


def _text_of_import(module: str, text: str) -> str:
    """Return the source of `module` as it was imported, even if its file has been edited since.

    `text` is the file's current source. The first call after each import caches `text`, and later
    calls return the cached copy. For a notebook, `text` is always returned.
    """
    if module == MAIN and hasattr(sys.modules[MAIN], "In"):
        return text
    current = getattr(sys.modules.get(module), "__spec__", None)
    if module not in _imported or _imported[module][0] is not current:
        _imported[module] = current, text
    return _imported[module][1]
