"""The files of a run directory.

| file | content | written |
|---|---|---|
| `format.json` | the format of these files, and the version that wrote them | at the start |
| `config.yaml` | the config with all defaults | at the start |
| `split.npz` | which training samples each worker has | at the start |
| `code/` | the user's own code that the config names | at the start |
| `metrics.jsonl` | a record on each line | during the run, line by line |
| `initial.json` | step 0, which metrics.jsonl and workers.jsonl do not have | at the start |
| `workers.jsonl` | the metrics of each worker, a line for each evaluation | during the run |
| `model.pt` | state_dict of the averaged model | at the end |
| `timeline.json` | what each worker did when, if the config asks for it | at the end |
| `summary.json` | status, last record, failures, versions | at the end, after an error too |
| `checkpoints/` | see checkpoints.py | during the run |

The process that starts the run writes them. A run directory may come from a stranger, so links are
not followed, and files that are too large are not read.
"""

import errno
import fcntl
import importlib.metadata
import json
import logging
import math
import os
import re
import secrets
import shutil
import socket
import stat
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

import numpy as np
import psutil

from decentral.config import own_code
from decentral.config.reading import dump, load
from decentral.config.schema import Config, as_name
from decentral.errors import RunError, UserError
from decentral.released import data

if TYPE_CHECKING:
    from torch import Tensor

Record = dict[str, float | int | None]

NUMBERS = ("step", "time_s", "workers")  # in every record; other columns may be null
# Columns of the averaged model on the training samples. They follow all others of an evaluation.
TRAIN_LOSS, GAP, DISTANCE = "train_loss_of_mean", "optimality_gap", "distance_to_optimum"
OF_TRAINING = (TRAIN_LOSS, GAP, DISTANCE)
ROUNDS = "communication_rounds"
INITIAL = "initial.json"

# Increase this when the files change so that released/data.py must convert older ones. The releases
# 5bfc166 and da9c37b wrote no number.
FORMAT = 1
LOCK = ".lock"
CODE = "code"
MAX_FILES = 1000  # of the user's code
DISK_FULL = (errno.ENOSPC, errno.EDQUOT)
MAX_BYTES = 2**24  # of a small file, such as summary.json
MAX_METRICS = 2**29  # bytes of metrics.jsonl: two million records
LONGEST_LINE = 2**16
LONGEST_EVALUATION = 2**25  # a line of workers.jsonl: a million metrics
NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP)  # the file system has no locks

log = logging.getLogger(__name__)


def check(path: Path) -> None:
    """Raise UserError if `path` holds a run."""
    if (path / "config.yaml").exists() or (path / "metrics.jsonl").exists():
        raise UserError(
            f"{path} holds a run; use another folder, or continue it with --resume {path}", "--out"
        )


def write_format(path: Path, files: Mapping[str, str] | None = None) -> None:
    """files: what `data_files.contents` returns."""
    about = {"format": FORMAT, "version": importlib.metadata.version("decentral")}
    about |= {"files": dict(files)} if files else {}
    write_atomically(path / "format.json", json.dumps(about).encode())


def check_format(path: Path) -> dict[str, str]:
    """Raise UserError if a later release wrote the files in `path`, in a format of its own.

    Returns the `files` that `write_format` was given.
    """
    try:
        with open_file(path / "format.json") as file:
            about = json.loads(file.read())
        if about["format"] <= FORMAT:
            return dict(about.get("files", {}))
        writer = f"decentral {about['version']!s:.40}"
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, RecursionError, KeyError, TypeError):
        raise UserError(f"format.json in {path} is damaged") from None
    raise UserError(f"{path} was written by {writer}, which is newer; use that version")


def is_run(path: Path) -> bool:
    return os.path.isfile(path / "config.yaml") or data.is_launched(path)


def read_config(path: Path) -> Config:
    """The config of the run in `path`. Raises UserError if it is damaged, or if there is no run."""
    if data.is_launched(path):
        return load(data.launched_config(as_name(path.name), read(path / "metrics.jsonl")))
    return load(path / "config.yaml")


def has_ended(path: Path) -> bool:
    """Whether no process writes to the run in `path` any more, as far as one can know here."""
    try:
        with open_file(path / LOCK) as file:
            holder = re.fullmatch(r"process (\d+) on (\S+)\n", file.read(300).decode())
    except (OSError, ValueError):
        return not os.path.lexists(path / LOCK)
    if holder is None or holder[2] != socket.gethostname():
        return False
    return not psutil.pid_exists(int(holder[1]))


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Lock a directory for this process, and create it if it does not exist.

    Raises UserError if another process has locked it, or if it cannot be written. The kernel
    releases the lock when the process ends. A directory that is still empty at the end is removed
    if it was created here.
    """
    created = [folder for folder in (directory, *directory.parents) if not folder.exists()]
    path = directory / LOCK
    try:
        try:
            directory.mkdir(parents=True, exist_ok=True)
            file = _lock(path)
        except OSError as error:
            reason = error.strerror or error
            told = f"cannot write {directory}: {reason}; use another folder"
            raise UserError(told, "--out") from None
        try:
            yield
        finally:
            if _is_at(file, path):
                path.unlink()
            os.close(file)
    finally:
        for folder in created:
            with suppress(OSError):  # it is not empty, or does not exist
                folder.rmdir()


def _lock(path: Path) -> int:
    """Create and lock a file that names this process. Raises UserError if another one holds it."""
    while True:
        # O_NOFOLLOW: in a stranger's directory the lock may be a link to any file of this user.
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o644)
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = re.match(rb"process \d+ on [\w.-]+", os.read(file, 300))
            os.close(file)
            who = holder[0].decode() if holder else "another process"
            raise UserError(
                f"{who} is writing to {path.parent}; wait until it ends, or use another folder"
            ) from None
        except OSError as error:
            if error.errno not in NO_LOCKS:
                os.close(file)
                raise
            log.warning(
                "warning: the file system of %s has no locks; do not start another run there",
                path.parent,
            )
        if _is_at(file, path):
            os.ftruncate(file, 0)
            os.write(file, f"process {os.getpid()} on {socket.gethostname()}\n".encode())
            return file
        os.close(file)  # its last owner has removed it in the meantime


def _is_at(file: int, path: Path) -> bool:
    """Whether an open file is still the one at `path`: neither removed, moved nor replaced."""
    try:
        return os.path.samestat(os.fstat(file), os.stat(path))
    except OSError:
        return False


class Lines:
    """A file with JSON on each line, which grows. It is there from the first line on."""

    def __init__(self, path: Path):
        self.path = path
        self._file: IO[bytes] | None = None
        self._unwritten = bytearray()  # lines for which the disk had no room

    def start(self, rows: Sequence[Mapping[str, Any]]) -> None:
        """Replace the file by these lines."""
        write_atomically(self.path, "".join(json.dumps(row) + "\n" for row in rows).encode())
        self._file = open(self.path, "ab", buffering=0)  # noqa: SIM115

    def add(self, row: Mapping[str, Any]) -> None:
        """Add a line, which `write` writes."""
        self._unwritten += (json.dumps(_finite(row)) + "\n").encode()

    def write(self) -> None:
        if self._file is None:
            if self._unwritten:
                self.start([])
            else:
                return
        assert self._file is not None
        if not _is_at(self._file.fileno(), self.path):
            raise RunError(
                f"{self.path.parent} was removed or moved during the run, and its records are lost;"
                " start the run again"
            )
        while self._unwritten:
            del self._unwritten[: self._file.write(self._unwritten)]

    def close(self) -> None:
        """Write what is left, if there is room."""
        try:
            with suppress(OSError):  # the summary matters more
                self.write()
        finally:
            if self._file is not None:
                self._file.close()


class RunDirectory:
    """Writes the files of one run. `started` is true once the first file is written.

    All methods raise RunError if a file cannot be written, or if the directory was removed.
    """

    def __init__(self, path: Path, notify: Callable[[str], None] = log.warning):
        self.path = path
        self.started = False
        self._notify = notify
        self._metrics, self._workers = Lines(path / "metrics.jsonl"), Lines(path / "workers.jsonl")
        self._was_full = False

    def start(
        self,
        config: Config,
        step: int,
        shards: "Sequence[Tensor]" = (),
        labels: "tuple[Tensor, Tensor] | None" = None,
        files: Mapping[str, str] | None = None,
    ) -> list[Record]:
        """Write config and split, and open metrics.jsonl for the records after step `step`.

        shards: the samples of each worker, if known.
        labels: the classes, and how many samples of each class every worker has, if known.
        files: what `data_files.contents` returns.

        Returns the records up to `step`, and drops later ones, because a resumed run makes them
        again. Raises UserError if they cannot be read.
        """
        try:
            rows = [row for row in read(self._metrics.path) if row["step"] <= step] if step else []
            own = [row for row in read_workers(self.path) if row["step"] <= step] if step else []
        except OSError as error:
            raise UserError(
                f"cannot read {error.filename or self.path}: {error.strerror}", "--resume"
            ) from None
        with self._writing():
            self.path.mkdir(parents=True, exist_ok=True)
            self.started = True
            # For `decentral watch`, a run with a summary is finished.
            (self.path / "summary.json").unlink(missing_ok=True)
            for partial in self.path.glob(".*.partial"):  # of a process that was killed
                partial.unlink()
            write_format(self.path, files)
            self.save_config(config)
            if shards:
                self._save_split(shards, labels)
            self._save_code(config, step)
            self._metrics.start(rows)
            self._workers.path.unlink(missing_ok=True)
            if own:
                self._workers.start(own)
        return rows

    def save_config(self, config: Config) -> None:
        write_atomically(self.path / "config.yaml", dump(config).encode())

    def save_initial(self, record: Record, own: Mapping[str, Any] | None) -> None:
        """Write for step 0 what `append` writes for later ones."""
        short = own and {name: _short(values) for name, values in own.items()}
        text = json.dumps(_finite({"record": record, "workers": short})) + "\n"
        with self._writing():
            write_atomically(self.path / INITIAL, text.encode())

    def _save_split(
        self, shards: "Sequence[Tensor]", labels: "tuple[Tensor, Tensor] | None"
    ) -> None:
        sizes = np.array([len(shard) for shard in shards])
        split: dict[str, Any] = {"indices": np.concatenate(shards), "sizes": sizes}
        if labels is not None:
            split["classes"], split["label_counts"] = (part.numpy() for part in labels)
        with atomic(self.path / "split.npz") as file:
            np.savez(file, **split)

    def _save_code(self, config: Config, step: int) -> None:
        """Write the user's own code. If it has changed since a run began that is resumed at `step`,
        warn, and keep the old code too."""
        functions, folder = own_code.functions(config), self.path / CODE
        texts = own_code.read(functions, as_imported=True)
        before = read_code(self.path) if step else {}
        if before and (changed := own_code.changed(functions, before, texts)):
            old = folder.with_name(f"{CODE}_before_step_{step}")
            remove(old)
            folder.rename(old)
            log.warning(
                "warning: the code of %s has changed since this run began; it continues at step %d"
                " with the new code, and %s keeps the old",
                *(", ".join(changed), step, old),
            )
        remove(folder)
        for name, text in texts.items():
            path = folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(path, text.encode())

    def append(self, record: Record, own: Mapping[str, Any] | None = None) -> None:
        """Write a line of metrics.jsonl, and one of workers.jsonl if there are metrics of each
        worker. If the disk is full, `notify` is told once. The lines are written later, when
        there is
        room."""
        self._metrics.add(record)
        if own is not None:
            self._workers.add({name: _short(values) for name, values in own.items()})
        with self._writing():
            try:
                self._write_lines()
            except OSError as error:
                if error.errno not in DISK_FULL:
                    raise
                if not self._was_full:
                    self._was_full = True
                    self._notify(
                        f"warning: the disk of {self.path} is full; training continues, and records"
                        " are written when there is room"
                    )

    def save_model(self, model: "Mapping[str, Tensor]") -> None:
        """Write model.pt, after the records that are not written yet."""
        import torch  # slow to import, and only needed here

        with self._writing():
            self._write_lines()
            with atomic(self.path / "model.pt") as file:
                torch.save(dict(model), file)

    def finish(self, summary: Mapping[str, Any]) -> None:
        """Write summary.json, the last file of a run, and close the metrics."""
        text = json.dumps(_finite(summary), indent=2) + "\n"
        with self._writing():
            with closing(self._workers), closing(self._metrics):
                pass
            write_atomically(self.path / "summary.json", text.encode())

    def _write_lines(self) -> None:
        self._metrics.write()
        self._workers.write()

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """Turn an OSError that is raised inside into a RunError."""
        try:
            yield
        except (OSError, RuntimeError) as error:
            # torch.save turns an OSError into a RuntimeError.
            reason = error if isinstance(error, OSError) else error.__context__
            if not isinstance(reason, OSError):
                raise
            raise RunError(
                f"cannot write to {self.path}: {reason.strerror or reason}. Correct that, and"
                f" continue from the newest checkpoint: decentral run --resume {self.path}"
            ) from error


def read_code(directory: Path) -> dict[str, str]:
    """The user's own code that a run has used: text by path, as `own_code.read` gives it. Files
    that cannot be read are left out."""
    top, texts = directory / CODE, {}
    for folder, _, files in () if top.is_symlink() else os.walk(top):
        for name in sorted(files)[: MAX_FILES - len(texts)]:
            path = Path(folder, name)
            with suppress(OSError, ValueError), open_file(path) as file:
                texts[path.relative_to(top).as_posix()] = file.read().decode()
    return texts


def read(metrics: Path) -> list[dict[str, Any]]:
    """The records in a metrics.jsonl. Raises OSError if it cannot be read or is too long."""
    with open_file(metrics, MAX_METRICS) as file:
        return list(parse(file))


def read_initial(run: Path) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """What `read` and `read_workers` lack: the rows of step 0, if the run has valid ones. Raises
    OSError if the file cannot be read."""
    try:
        with open_file(run / INITIAL, LONGEST_EVALUATION) as file:
            initial = json.loads(file.read())
        record, own = initial["record"], initial["workers"]
    except (FileNotFoundError, ValueError, RecursionError, KeyError, TypeError):
        return [], []
    if not _is_record(record) or record["step"] != 0:
        return [], []
    return [record], [own] if _is_of_workers(own) and own["step"] == 0 else []


def read_workers(run: Path) -> list[dict[str, Any]]:
    """The metrics of each worker, a row for each evaluation: `step`, `workers`, and a list for each
    metric, with None where it was not finite. Invalid lines are skipped. Raises OSError if the file
    cannot be read."""
    try:
        with open_file(run / "workers.jsonl", MAX_METRICS) as file:
            lines = [*iter(lambda: file.readline(LONGEST_EVALUATION), b"")]
    except FileNotFoundError:
        return []
    rows = []
    for line in lines:
        with suppress(ValueError, RecursionError):
            if _is_of_workers(row := json.loads(line)):
                rows.append(row)
    return rows


def _is_of_workers(row: Any) -> bool:
    if not isinstance(row, dict) or type(row.get("step")) is not int or row["step"] < 0:
        return False
    lists = [values for name, values in row.items() if name != "step"]
    workers = row.get("workers")
    return (
        isinstance(workers, list)
        and all(type(worker) is int and worker >= 0 for worker in workers)
        and all(isinstance(values, list) and len(values) == len(workers) for values in lists)
        and all(value is None or _is_number(value) for values in lists for value in values)
    )


def higher_is_better(column: str) -> bool:
    return "accuracy" in column or "score" in column


def parse(file: IO[bytes]) -> Iterator[dict[str, Any]]:
    """The records in a metrics.jsonl from the current position on. Invalid lines are skipped.
    Afterwards the position is at the end, or at the start of an incomplete last line."""
    while line := file.readline(LONGEST_LINE):
        try:
            row = json.loads(line)
        except (ValueError, RecursionError):
            if len(line) < LONGEST_LINE and not line.endswith(b"\n"):
                file.seek(-len(line), os.SEEK_CUR)
                return
            continue
        if _is_record(row):
            yield row


def open_file(path: Path, most: int = MAX_BYTES) -> IO[bytes]:
    """Open a file of a run directory to read it. Raises OSError if it has more than `most` bytes,
    or if it is a pipe or a device, which may never end."""
    file = open(  # noqa: SIM115
        path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)
    )
    about = os.fstat(file.fileno())
    is_regular = stat.S_ISREG(about.st_mode)
    if is_regular and about.st_size <= most:
        return file
    file.close()
    wrong = f"It has more than {most} bytes" if is_regular else "Not a regular file"
    raise OSError(errno.EINVAL, wrong, str(path))


def remove(folder: Path) -> None:
    """Remove a folder with its content. If it is a link to a folder, remove only the link."""
    if folder.is_symlink():
        folder.unlink()
    shutil.rmtree(folder, ignore_errors=True)


def _is_record(row: Any) -> bool:
    return (
        isinstance(row, dict)
        and all(value is None or _is_number(value) for value in row.values())
        and all(row.get(name) is not None for name in NUMBERS)
        and type(row["step"]) is int
        and row["step"] >= 0
    )


def _is_number(value: Any) -> bool:
    return type(value) is float or (type(value) is int and -(2**63) <= value < 2**63)


def write_atomically(path: Path, content: bytes) -> None:
    """Write a file so that it is never there in part."""
    with atomic(path) as file:
        file.write(content)


@contextmanager
def atomic(path: Path) -> Iterator[IO[bytes]]:
    """A binary file that gets its name when it is complete and on the disk. An existing link of
    that name is replaced, not followed."""
    # A random name, so that nobody can put a link there beforehand.
    partial = path.with_name(f".{secrets.token_hex(8)}.partial")
    try:
        with open(partial, "xb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        os.replace(partial, path)
    finally:
        partial.unlink(missing_ok=True)


def _short(values: Any) -> Any:
    """A list of floats with six digits each."""
    if not isinstance(values, list):
        return values
    return [float(f"{value:.6g}") if isinstance(value, float) else value for value in values]


def _finite(value: Any) -> Any:
    """The value with null for NaN and infinity, which JSON does not have."""
    if isinstance(value, Mapping):
        return {key: _finite(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_finite(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value
