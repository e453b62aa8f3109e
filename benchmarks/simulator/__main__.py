"""Measure the speed of the simulator."""

from benchmarks.common.driver import build_app
from benchmarks.simulator import fedavg, gpu_rate, own_models
from decentral.training.freed_memory import keep_freed_memory

app = build_app(__doc__, [own_models, fedavg, gpu_rate])
app.callback()(keep_freed_memory)  # as the command `decentral` does

if __name__ == "__main__":
    app()
