"""Train, evaluate and save the model of a job with Ray Train or `decentral.run`.

The only argument is a JSON object with the arguments of `train`.
"""

import json
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import decentral
from benchmarks.networks.whole_job_programs import ddp
from benchmarks.networks.whole_job_programs.jobs import PROCESSES


def ddp_loop(run: dict[str, Any]) -> None:
    model, result = ddp.train(run["config"], **run["options"])
    if dist.get_rank() == 0:
        torch.save(model.state_dict(), f"{run['out']}/model.pt")
        write_result(run["out"], **result)


def write_result(out: str, **result: float) -> None:
    Path(out, "result.json").write_text(json.dumps(result))


def train(config: dict[str, Any], out: str, options: dict[str, Any] | None) -> None:
    """Train as `config` says. With `options`, the other arguments of `ddp.train`, use Ray Train."""
    if options:
        import ray.train.torch

        ray.init("auto", runtime_env={"env_vars": {"GLOO_SOCKET_IFNAME": "eth0"}})
        ray.train.torch.TorchTrainer(
            ddp_loop,
            train_loop_config={"config": config, "out": out, "options": options},
            scaling_config=ray.train.ScalingConfig(num_workers=config["workers"] * PROCESSES),
            run_config=ray.train.RunConfig(storage_path=out),
        ).fit()
        return
    keys = {"address": "auto", "fsdp": False}
    keys |= {"processes_per_worker": PROCESSES, "cpus_per_worker": PROCESSES}
    run, called = decentral.run, time.time()
    summary = run(config, out=f"{out}/run", engine="ray", ray=keys).summary
    parts = summary["time"]
    began, training_s = (
        called + parts["start"],
        parts["computing"] + parts["data"] + parts["waiting"],
    )
    write_result(out, loss=summary["final"]["eval_loss"], began=began, training_s=training_s)


if __name__ == "__main__":
    train(**json.loads(sys.argv[1]))
