"""Read and write the files of a run directory.

| file | content | written |
|---|---|---|
| `format.json` | the format and version, hashes of data, directions of metrics | at the start |
| `config.yaml` | the config with all defaults | at the start |
| `split.npz` | which training samples each worker has | at the start |
| `code.json` | hashes of the user's code, and its git commit | at the start |
| `metrics.jsonl` | one record per line | during the run, line by line |
| `initial.json` | step 0, which metrics.jsonl and workers.jsonl omit | at the start |
| `workers.jsonl` | per-worker metrics, one line per evaluation | during the run |
| `model.pt` | state_dict of the averaged model | at the end |
| `ema.pt` | state_dict of its moving average, with `ema` | at the end |
| `best_model.pt`, `best.json` | see checkpoints/best_model.py | at evaluations |
| `timeline.json` | each worker's activity over time, if configured | at the end |
| `summary.json` | status, last record, failures, versions | at the end, even after an error |
| `checkpoints/` | see checkpoints/checkpoints.py | during the run |

The process that starts the run writes these files. A run directory may be untrusted, so symbolic
links are not followed and oversized files are not read.
"""

import errno
import fcntl
import json
import math
import os
import re
import shutil
import socket
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

import numpy as np
import psutil
from pydantic import BaseModel

from decentral.compat import code_copies
from decentral.compat.defaults import release_of_omitted
from decentral.compat.module_paths import with_current_paths
from decentral.compat.runs import is_launched, launched_config
from decentral.config import own_code
from decentral.config.defaults import with_earlier_defaults
from decentral.config.paths import expand_home
from decentral.config.reading import dump, load
from decentral.config.schema import Config, as_name
from decentral.core.coordinator.columns import Record
from decentral.errors import RunError, UserError
from decentral.records.directions import Directions, metric_of
from decentral.records.disk_space import DISK_FULL, note_if_full
from decentral.utils.files import atomic
from decentral.utils.messages import warn, warn_once
from decentral.utils.quoting import shell_words
from decentral.utils.version import VERSION

if TYPE_CHECKING:
    from torch import Tensor


NUMBERS = ("step", "time_s", "workers")  # in every record; other columns may be null
# Metrics of the averaged model on the training set. They come last in an evaluation's record.
TRAIN_LOSS, GAP, DISTANCE = "train_loss_of_mean", "optimality_gap", "distance_to_optimum"
OF_TRAINING = (TRAIN_LOSS, GAP, DISTANCE)
DOUBTFUL_ACCURACY = "doubtful_accuracy"  # in the summary, if the loss does not confirm the accuracy
EMA = "_ema"  # the suffix of the columns of the moving average
# Columns for monitoring, which are not ranked. In the simulator, the last three begin with `sim_`.
GRADIENT_NORM = "gradient_norm"
SAMPLES, TOKENS, GPU_PEAK = "samples_per_s", "tokens_per_s", "gpu_peak_gb"
INITIAL = "initial.json"
INCIDENTS = "incidents.json"

# Increase this when the files change in a way that requires a conversion in compat/runs.py. The
# releases 5bfc166 and da9c37b wrote no format number.
FORMAT = 1
LOCK = ".lock"
CODE = "code.json"
OUTDATED = ".outdated"  # the folder in which a sweep keeps the runs that it has repeated
# Every run writes or replaces these, besides config.yaml and metrics.jsonl.
ALWAYS_WRITTEN = ("format.json", "workers.jsonl", INCIDENTS, "summary.json", CODE)
MAX_BYTES = 2**26  # for one record, and for small files such as summary.json
# For metrics.jsonl. A run keeps its records in memory, where they are several times as large.
MAX_METRICS = max(2**32, psutil.virtual_memory().total // 8)
NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP)  # the file system has no locks
# What reading a missing or damaged JSON file, and looking up its keys, may raise.
UNREADABLE = OSError, ValueError, RecursionError, KeyError, TypeError, AttributeError


def check(path: Path, outputs: Sequence[str] = ()) -> None:
    """Raise UserError if `path` contains a run, or a file that a new run would replace.

    `outputs` names the files that this run writes besides `ALWAYS_WRITTEN`.
    """
    if (path / "config.yaml").exists() or (path / "metrics.jsonl").exists():
        message = f"{path} holds a run; use another folder"
        if not has_finished(path):
            message += f", or continue it with --resume {shell_words(path)}"
        raise UserError(message, "--out")
    if taken := [name for name in (*outputs, *ALWAYS_WRITTEN) if os.path.lexists(path / name)]:
        raise UserError(
            f"a new run replaces no files, but it would write its own {', '.join(taken)} in {path};"
            f" use another folder, such as {path / 'run'}",
            "--out",
        )


def write_format(
    path: Path, files: Mapping[str, str] | None = None, directions: Directions | None = None
) -> None:
    """Write format.json in the run directory `path`, with the format and package versions.

    `files` maps the paths of the run's data files to their content hashes, and is stored too, as
    are the `directions` of its metrics.
    """
    info = {"format": FORMAT, "version": VERSION}
    info |= {"files": dict(files)} if files else {}
    info |= {"greater_is_better": dict(directions)} if directions else {}
    write_atomically(path / "format.json", json.dumps(info).encode())


def read_version(path: Path) -> tuple[int, int]:
    """Return the major and minor number of the release that last wrote a run."""
    with suppress(*UNREADABLE):
        major, minor, *_ = read_json(path / "format.json")["version"].split(".")
        return int(major), int(minor)
    return 0, 1  # the first release wrote no number


def read_directions(path: Path) -> Directions:
    """Read the directions of a run's metrics. Up to 0.6.0, only the best model's was stored."""
    with suppress(*UNREADABLE):
        stored = read_json(path / "format.json")["greater_is_better"]
        return {k: v is True for k, v in stored.items()}
    with suppress(*UNREADABLE):
        best = read_summary(path)["best"]
        return {metric_of(best["metric"]): best["greater_is_better"] is True}
    return {}


def check_format(path: Path) -> dict[str, str]:
    """Verify that this release can read the run in `path`.

    Returns:
        The recorded content hashes of the run's data files, by path.

    Raises:
        UserError: If format.json is damaged, or if a later release wrote a newer format.
    """
    try:
        info = read_json(path / "format.json")
        if info["format"] <= FORMAT:
            return dict(info.get("files", {}))
        writer = f"decentral {info['version']!s:.40}"
    except FileNotFoundError:
        return {}
    except OSError, ValueError, RecursionError, KeyError, TypeError:
        raise UserError(f"format.json in {path} is damaged") from None
    raise UserError(f"{path} was written by {writer}, which is newer; use that version")


def read_summary(path: Path) -> dict[str, Any]:
    """Read a run's summary.json. Return an empty dict if the run was killed or has not started."""
    with suppress(OSError, ValueError, RecursionError):
        if isinstance(summary := read_json(path / "summary.json"), dict):
            return summary
    return {}


def has_finished(path: Path) -> bool:
    """Return whether the run in `path` has ended with the status `done`."""
    return read_summary(path).get("status") == "done"


def is_run(path: Path) -> bool:
    """Return whether `path` is a run directory."""
    return os.path.isfile(path / "config.yaml") or is_launched(path)


def first_release(path: Path) -> tuple[int, int] | None:
    """Return the earliest release that wrote a run of the sweep in `path`, or None without runs."""
    runs = path.glob("points/*/metrics.jsonl")
    return min((read_version(each.parent) for each in runs), default=None)


def is_bucket(place: str) -> bool:
    """Return whether `place` is the bucket of a run with sites, rather than a run directory."""
    return "://" in place or (expand_home(place) / "run.json").is_file()


def read_config(path: Path) -> Config:
    """Read the config of the run in `path`. Raise UserError if it is missing or damaged."""
    if is_launched(path):
        return load(launched_config(as_name(path.name), read(path / "metrics.jsonl")))
    return load_stored(path / "config.yaml")


def load_stored(source: Path | dict[str, Any]) -> Config:
    """Load a run's config.yaml, or the config in its checkpoint, and convert it to today's form."""
    config = load(with_current_paths(source))
    return with_earlier_defaults(config, release_of_omitted(config))


def has_ended(path: Path) -> bool:
    """Return whether the process that wrote the run in `path` has ended, judging by its lock.

    If a process on another host holds the lock, it is assumed to be still running.
    """
    try:
        with open_file(path / LOCK) as file:
            holder = re.fullmatch(r"process (\d+) on (\S+)\n", file.read(300).decode())
    except OSError, ValueError:
        return not os.path.lexists(path / LOCK)
    if holder is None or holder[2] != socket.gethostname():
        return False
    return not psutil.pid_exists(int(holder[1]))


def is_restarting(path: Path) -> bool:
    """Return whether a running process has locked the run in `path` since it last ended."""
    try:
        is_newer = (path / LOCK).stat().st_mtime_ns > (path / "summary.json").stat().st_mtime_ns
    except OSError:
        return False
    return is_newer and not has_ended(path)


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Lock a directory for this process within the context, creating it if necessary.

    The kernel releases the lock if the process dies. A directory that was created here is removed
    on exit if it is still empty.

    Raises:
        UserError: If another process holds the lock, or if the directory is not writable.
    """
    created = [folder for folder in (directory, *directory.parents) if not folder.exists()]
    path = directory / LOCK
    try:
        try:
            directory.mkdir(parents=True, exist_ok=True)
            file = _lock(path)
        except OSError as error:
            reason = f"{error.strerror or error}{note_if_full(error, directory)}"
            message = f"cannot write {directory}: {reason}; use another folder"
            raise UserError(message, "--out") from None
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
    """Create and lock a file that identifies this process, and return its file descriptor.

    Raises:
        UserError: If another process holds the lock.
    """
    while True:
        # O_NOFOLLOW: in an untrusted directory, the lock may be a link to any file of this user.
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
            warn(f"{path.parent} is on a file system without locks; start no other run there")
        if _is_at(file, path):
            os.ftruncate(file, 0)
            os.write(file, f"process {os.getpid()} on {socket.gethostname()}\n".encode())
            return file
        os.close(file)  # the previous holder removed the file in the meantime; try again


def _is_at(file: int, path: Path) -> bool:
    """Return whether the open descriptor `file` still refers to the file at `path`."""
    try:
        return os.path.samestat(os.fstat(file), os.stat(path))
    except OSError:
        return False


class Lines:
    """An append-only JSON Lines file, created by `start` or when the first line is written."""

    def __init__(self, path: Path):
        self.path = path
        self._file: IO[bytes] | None = None
        self._unwritten = bytearray()  # buffered lines; they stay here while the disk is full

    def start(self, rows: Sequence[Mapping[str, Any]]) -> None:
        """Replace the content of the file with `rows`, and open it for appending."""
        write_atomically(self.path, "".join(json.dumps(row) + "\n" for row in rows).encode())
        self._file = open(self.path, "ab", buffering=0)  # noqa: SIM115

    def add(self, row: Mapping[str, Any]) -> None:
        """Buffer a row until the next call to `write`."""
        self._unwritten += (json.dumps(_finite(row)) + "\n").encode()

    def write(self) -> None:
        """Write the buffered rows. Raise RunError if the file was removed or moved."""
        if self._file is None:
            if not self._unwritten:
                return
            self.start([])
        assert self._file is not None
        if not _is_at(self._file.fileno(), self.path):
            raise RunError(
                f"{self.path.parent} was removed or moved during the run, and its records are lost;"
                " start the run again"
            )
        while self._unwritten:
            del self._unwritten[: self._file.write(self._unwritten)]

    def close(self) -> None:
        """Write the buffered rows if the disk has room, and close the file."""
        try:
            with suppress(OSError):  # writing the summary is more important
                self.write()
        finally:
            if self._file is not None:
                self._file.close()


class RunDirectory:
    """Writes the files of one run into the folder `path`.

    `started` is true once the first file is written. All methods raise RunError if a file cannot be
    written, or if the directory was removed.
    """

    def __init__(self, path: Path):
        self.path = path
        self.started = False
        self._metrics = Lines(path / "metrics.jsonl")
        self._workers = Lines(path / "workers.jsonl")

    def start(
        self,
        config: Config,
        step: int,
        shards: Sequence[Tensor] = (),
        labels: tuple[Tensor, Tensor] | None = None,
        files: Mapping[str, str] | None = None,
        directions: Directions | None = None,
    ) -> list[Record]:
        """Write the config, the data split and the hashes of the code, and open metrics.jsonl.

        Existing records after `step` are dropped, because a resumed run produces them again.

        Args:
            config: The run's config.
            step: The number of finished steps; 0 for a new run.
            shards: The sample indices of each worker, if known.
            labels: The classes, and each worker's number of samples per class, if known.
            files: The hashes returned by `data_files.contents`.
            directions: Whether higher values of each metric are better.

        Returns:
            The existing records up to `step`.

        Raises:
            UserError: If the existing records cannot be read.
        """
        try:
            rows = [row for row in read(self._metrics.path) if row["step"] <= step] if step else []
            worker_rows = (
                [row for row in read_workers(self.path) if row["step"] <= step] if step else []
            )
        except OSError as error:
            raise UserError(
                f"cannot read {error.filename or self.path}: {error.strerror}", "--resume"
            ) from None
        with self._writing():
            self.path.mkdir(parents=True, exist_ok=True)
            self.started = True
            # For `decentral watch`, a run with a summary is finished.
            (self.path / "summary.json").unlink(missing_ok=True)
            for partial in self.path.glob(f".{'[0-9a-f]' * 16}.partial"):  # of a killed process
                partial.unlink()
            self.save_config(config)  # first, because it marks the other files as those of a run
            write_format(self.path, files, directions)
            if shards:
                self._save_split(shards, labels)
            self._save_code(config, step)
            self._metrics.start(rows)
            self._workers.path.unlink(missing_ok=True)
            if worker_rows:
                self._workers.start(worker_rows)
        return rows

    def save_config(self, config: Config) -> None:
        """Write `config` to config.yaml."""
        write_atomically(self.path / "config.yaml", dump(config).encode())

    def save_initial(self, record: Record, worker_metrics: Mapping[str, Any] | None) -> None:
        """Write the record and the per-worker metrics of step 0 to initial.json."""
        short = worker_metrics and {
            name: _rounded(values) for name, values in worker_metrics.items()
        }
        text = json.dumps(_finite({"record": record, "workers": short})) + "\n"
        with self._writing():
            write_atomically(self.path / INITIAL, text.encode())

    def _save_split(self, shards: Sequence[Tensor], labels: tuple[Tensor, Tensor] | None) -> None:
        """Write split.npz, which records the training samples of each worker.

        Args:
            shards: The sample indices of each worker.
            labels: The classes, and each worker's number of samples per class, if known.
        """
        sizes = np.array([len(shard) for shard in shards])
        split: dict[str, Any] = {"indices": np.concatenate(shards), "sizes": sizes}
        if labels is not None:
            split["classes"], split["label_counts"] = (part.numpy() for part in labels)
        with atomic(self.path / "split.npz") as file:
            np.savez(file, **split)

    def _save_code(self, config: Config, step: int) -> None:
        """Write code.json for the user's code in `config`. Warn if a resumed run's has changed."""
        functions = own_code.functions(config)
        texts = own_code.read(functions, as_imported=True)
        if not texts:
            return
        if step and (changed := changed_code(self.path, config)):
            warn(
                f"the code of {', '.join(changed)} has changed since this run began; it"
                f" continues at step {step} with the new code"
            )
        elif step and (self.path / CODE).exists():
            return  # it has the commit with which the run began
        code = Code.of(functions, texts)
        code.git_commit = own_code.git_commit(functions[0])
        write_atomically(self.path / CODE, code.model_dump_json(indent=2).encode())

    def append(self, record: Record, worker_metrics: Mapping[str, Any] | None = None) -> None:
        """Append a record to metrics.jsonl, and any per-worker metrics to workers.jsonl.

        If the disk is full, warn once and buffer the lines until there is room.
        """
        self._metrics.add(record)
        if worker_metrics is not None:
            self._workers.add({name: _rounded(values) for name, values in worker_metrics.items()})
        with self._writing():
            try:
                self._write_lines()
            except OSError as error:
                if error.errno not in DISK_FULL:
                    raise
                warn_once(
                    f"the disk of {self.path} is full{note_if_full(error, self.path)}; training"
                    " continues, and records are written when there is room"
                )

    def save_model(self, model: Mapping[str, Tensor], name: str = "model.pt") -> None:
        """Write any buffered records, then the state_dict `model`."""
        import torch  # slow to import, and only needed here

        with self._writing(f"Correct that. If the run has a checkpoint, a resume writes {name}"):
            self._write_lines()
            with atomic(self.path / name) as file:
                torch.save(dict(model), file)

    def finish(self, summary: Mapping[str, Any]) -> None:
        """Close the metrics files and write summary.json, the last file of a run."""
        text = json.dumps(_finite(summary), indent=2) + "\n"
        remedy = None
        if summary.get("status") == "done":
            remedy = "The run has finished, but has no summary.json"
        with self._writing(remedy):
            with closing(self._workers), closing(self._metrics):
                pass
            write_atomically(self.path / "summary.json", text.encode())

    def _write_lines(self) -> None:
        """Write the buffered lines to metrics.jsonl and workers.jsonl."""
        self._metrics.write()
        self._workers.write()

    @contextmanager
    def _writing(self, remedy: str | None = None) -> Iterator[None]:
        """Convert an OSError within the context into a RunError. The default remedy is a resume."""
        try:
            yield
        except (OSError, RuntimeError) as error:
            # torch.save turns an OSError into a RuntimeError.
            reason = error if isinstance(error, OSError) else error.__context__
            if not isinstance(reason, OSError):
                raise
            problem = f"{reason.strerror or reason}{note_if_full(reason, self.path)}"
            remedy = remedy or (
                "Correct that, and continue from the newest checkpoint:"
                f" decentral run --resume {shell_words(self.path)}"
            )
            raise RunError(f"cannot write to {self.path}: {problem}. {remedy}") from error


class Code(BaseModel):
    """The content of code.json.

    Attributes:
        hashes: The `own_code.hashes` of the user's functions in the config.
        hashes_until_run: The same, without the end of a script. See `own_code.until_run`.
        git_commit: The commit that was checked out in the user's folder.
    """

    hashes: dict[str, str]
    hashes_until_run: dict[str, str]
    git_commit: str | None = None

    @classmethod
    def of(cls, functions: Sequence[str], texts: Mapping[str, str]) -> Code:
        """Hash the `functions` in the source files `texts`."""
        return cls(
            hashes=own_code.hashes(functions, texts),
            hashes_until_run=own_code.hashes(functions, own_code.until_run(texts)),
        )


def changed_code(directory: Path, config: Config) -> list[str]:
    """Return the user's functions in `config` that differ from those of the run in `directory`."""
    functions = own_code.functions(config)
    texts = own_code.read(functions, as_imported=True)
    if (before := read_code(directory, functions, texts)) is None:
        return []
    calls = texts.get(f"{own_code.MAIN}.py", "").count("auto_resume")  # it may have new runs
    scripts = (own_code.until_run(texts, later_runs) for later_runs in range(max(1, calls)))
    versions = (own_code.hashes(functions, each) for each in scripts)
    return min((own_code.changed(before.hashes_until_run, now) for now in versions), key=len)


def read_code(
    directory: Path, functions: Sequence[str], sources: Mapping[str, str] = {}
) -> Code | None:
    """Read the hashes of a run's `functions`. Return None if they are missing or damaged.

    `sources` are today's files. They supply the secrets that an earlier release has masked.
    """
    with suppress(OSError, ValueError), open_file(directory / CODE) as file:
        return Code.model_validate_json(file.read())
    copies = code_copies.read(directory, open_file) if functions else {}
    return Code.of(functions, code_copies.unmasked(copies, sources)) if copies else None


def read(metrics: Path) -> list[dict[str, Any]]:
    """Read the records in a metrics.jsonl file. Raise OSError if it is unreadable or too large."""
    with open_file(metrics, MAX_METRICS) as file:
        return list(parse(file))


def read_initial(run: Path) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """Read the metrics of step 0 from initial.json in the run directory `run`.

    Returns:
        Two lists: one with the record of step 0, and one with its per-worker metrics. A list is
        empty if its row is missing or invalid.

    Raises:
        OSError: If the file exists but cannot be read.
    """
    try:
        initial = read_json(run / INITIAL)
        record, worker_metrics = initial["record"], initial["workers"]
    except FileNotFoundError, ValueError, RecursionError, KeyError, TypeError:
        return [], []
    if not _is_record(record) or record["step"] != 0:
        return [], []
    is_valid = _is_workers_row(worker_metrics) and worker_metrics["step"] == 0
    return [record], [worker_metrics] if is_valid else []


def read_workers(run: Path) -> list[dict[str, Any]]:
    """Read the per-worker metrics in workers.jsonl, skipping invalid lines.

    Returns:
        One row per evaluation, with `step`, `workers`, and a list of values for each metric.
        Non-finite values are None.

    Raises:
        OSError: If the file exists but cannot be read.
    """
    try:
        with open_file(run / "workers.jsonl", MAX_METRICS) as file:
            lines = [*_lines(file)]
    except FileNotFoundError:
        return []
    rows = []
    for line in lines:
        with suppress(ValueError, RecursionError):
            if _is_workers_row(row := json.loads(line)):
                rows.append(row)
    return rows


def _is_workers_row(row: Any) -> bool:
    """Return whether `row` is a valid line of workers.jsonl: a step and per-worker lists."""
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


def parse(file: IO[bytes]) -> Iterator[dict[str, Any]]:
    """Yield the records of an open metrics.jsonl from its current position, skipping invalid lines.

    Afterwards, the position is at the end of the file or at the start of an incomplete last line.
    """
    for line in _lines(file):
        try:
            row = json.loads(line)
        except ValueError, RecursionError:
            if not line.endswith(b"\n"):
                file.seek(-len(line), os.SEEK_CUR)
                return
            continue
        if _is_record(row):
            yield row


def _lines(file: IO[bytes]) -> Iterator[bytes]:
    """Yield the lines of `file`. Raise OSError for an oversized one, which must not get lost."""
    while line := file.readline(MAX_BYTES + 1):
        if len(line) > MAX_BYTES:
            raise OSError(errno.EINVAL, f"A line has more than {MAX_BYTES} bytes")
        yield line


def open_file(path: Path, max_bytes: int = MAX_BYTES) -> IO[bytes]:
    """Open an untrusted file for binary reading.

    Raises:
        OSError: If the file is larger than `max_bytes`, or is not a regular file. Reading a pipe or
            a device might never end.
    """
    file = open(  # noqa: SIM115
        path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)
    )
    info = os.fstat(file.fileno())
    is_regular = stat.S_ISREG(info.st_mode)
    if is_regular and info.st_size <= max_bytes:
        return file
    file.close()
    problem = f"It has more than {max_bytes} bytes" if is_regular else "Not a regular file"
    raise OSError(errno.EINVAL, problem, str(path))


def read_json(path: Path) -> Any:
    """Parse an untrusted JSON file. See `open_file`."""
    with open_file(path) as file:
        return json.load(file)


def remove(folder: Path) -> None:
    """Remove a folder with its content. If it is a link to a folder, remove only the link."""
    if folder.is_symlink():
        folder.unlink()
    shutil.rmtree(folder, ignore_errors=True)


def _is_record(row: Any) -> bool:
    """Return whether `row` is a valid line of metrics.jsonl: a dict of numbers and nulls.

    The keys `step`, `time_s` and `workers` must have values.
    """
    return (
        isinstance(row, dict)
        and all(value is None or _is_number(value) for value in row.values())
        and all(row.get(name) is not None for name in NUMBERS)
        and type(row["step"]) is int
        and row["step"] >= 0
    )


def _is_number(value: Any) -> bool:
    """Return whether `value` is a float, or an int that fits into int64. Booleans are neither."""
    return type(value) is float or (type(value) is int and -(2**63) <= value < 2**63)


def write_atomically(path: Path, content: bytes) -> None:
    """Write `content` to `path` so that readers never see a partial file."""
    with atomic(path) as file:
        file.write(content)


def _rounded(values: Any) -> Any:
    """Round the floats in a list to six significant digits. Return other values unchanged."""
    if not isinstance(values, list):
        return values
    return [float(f"{value:.6g}") if isinstance(value, float) else value for value in values]


def _finite(value: Any) -> Any:
    """Recursively replace NaN and infinity, which JSON cannot represent, with None."""
    if isinstance(value, Mapping):
        return {key: _finite(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_finite(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value
