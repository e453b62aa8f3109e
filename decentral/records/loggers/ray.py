"""Export records as Ray gauges for its dashboard, Prometheus and Grafana (launch/grafana.json).

The driver sets gauges such as `decentral_loss` from the records. Each worker sets gauges such as
`decentral_worker_loss` (see cluster/worker_gauges.py). Ray prefixes each name with `ray_`.
"""

import importlib
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path

import ray
from ray.util.metrics import Gauge

from decentral.config.schema import Config
from decentral.core.coordinator.columns import Record
from decentral.errors import UserError
from decentral.records.loggers import escaped, scalars

REPEAT_S = 1.0


class Gauges:
    """A set of gauges with common tags, which Ray exports until `close`.

    Ray drops a gauge that has not been set for twice its report interval (20 s by default). Records
    may be less frequent, so a thread keeps setting the latest values.
    """

    def __init__(self, tags: Mapping[str, str]):
        self._tags = dict(tags)
        self._set: dict[str, tuple[Gauge, float]] = {}
        self._closed = threading.Event()

    def set(self, name: str, description: str, value: float) -> None:
        """Set the gauge `decentral_NAME`, creating it on first use."""
        if not self._set:
            threading.Thread(target=self._repeat, name="decentral-gauges", daemon=True).start()
        if name in self._set:
            gauge, _ = self._set[name]
        else:
            exported = escaped(name, "[^A-Za-z0-9_]")  # as Prometheus requires
            gauge = Gauge(f"decentral_{exported}", description, tuple(self._tags))
        self._set[name] = gauge, value
        gauge.set(value, self._tags)

    def close(self) -> None:
        self._closed.set()

    def _repeat(self) -> None:
        """Set each gauge to its latest value periodically until `close`, so that Ray keeps it."""
        while not self._closed.wait(REPEAT_S):
            for gauge, value in list(self._set.values()):
                gauge.set(value, self._tags)


class RayMetrics:
    """A Logger that exports Ray metrics. It is not available with `engine=sim`."""

    def __init__(self, config: Config, directory: Path):
        if config.engine == "sim":
            raise UserError(
                "the logger ray needs engine=ray; got engine=sim",
                "loggers",
            )
        importlib.import_module("prometheus_client")  # Ray exports metrics with it
        self._gauges = Gauges({"run": config.name})

    def start(self, step: int) -> str:
        """Verify that all live Ray nodes export metrics, and return a message with their URL."""
        ports = {n["NodeManagerAddress"]: n["MetricsExportPort"] for n in ray.nodes() if n["Alive"]}
        silent = sorted(address for address, port in ports.items() if port <= 0)
        if silent:
            raise RuntimeError(
                f"no metrics are exported on {', '.join(silent)}: pip install 'ray[default]' there"
            )
        first = min(ports)
        host = f"[{first}]" if ":" in first else first
        others = f", and on {len(ports) - 1} other nodes" if len(ports) > 1 else ""
        return f"metrics on http://{host}:{ports[first]}/metrics{others}"

    def log(self, records: Sequence[Record]) -> None:
        """Set one Ray gauge for each value of the `records`."""
        for record in records:
            for key, value in {"step": record["step"] or 0, **scalars(record)}.items():
                self._gauges.set(key, f"{key} of the last record", float(value))

    def close(self, status: str) -> None:
        """Stop refreshing the gauges. `status` is ignored."""
        self._gauges.close()
