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
from benchmarks.networks.whole_job_programs.jobs import FIRST_STEPS


def ddp_loop(run: dict[str, Any]) -> None:
    model, result = ddp.train(run["config"], **run["options"])
    if dist.get_rank() == 0:
        torch.save(model.state_dict(), f"{run['out']}/model.pt")
        write_result(run["out"], **result)


def write_result(out: str, **result: float) -> None:
    Path(out, "result.json").write_text(json.dumps(result))


def train(config: dict[str, Any], out: str, processes: int, options: dict[str, Any] | None) -> None:
    """Train as `config` says, with `processes` on each host.

    With `options`, the other arguments of `ddp.train`, Ray Train runs torch's DDP.
    """
    if options:
        import ray.train.torch

        ray.init("auto", runtime_env={"env_vars": {"GLOO_SOCKET_IFNAME": "eth0"}})
        ray.train.torch.TorchTrainer(
            ddp_loop,
            train_loop_config={"config": config, "out": out, "options": options},
            scaling_config=ray.train.ScalingConfig(num_workers=config["workers"] * processes),
            run_config=ray.train.RunConfig(storage_path=out),
        ).fit()
        return
    keys: dict[str, Any] = {"address": "auto"}
    if processes > 1:
        keys |= {"processes_per_worker": processes, "cpus_per_worker": processes, "fsdp": False}
    run, called = decentral.run, time.time()
    result = run(config, out=f"{out}/run", engine="ray", ray=keys)
    parts, ends = result.summary["time"], result.metrics.set_index("step").time_s
    write_result(
        out,
        loss=result.summary["final"]["eval_loss"],
        began=called + parts["start"],
        training_s=parts["computing"] + parts["data"] + parts["waiting"],
        first_s=ends.get(FIRST_STEPS, ends.iloc[-1]),
        last_s=ends.iloc[-1],
    )


if __name__ == "__main__":
    train(**json.loads(sys.argv[1]))
