"""Settings such as TF32 pass from one process to another."""

import multiprocessing

import pytest
import torch

from decentral.engines.torch_settings import apply_settings, read_settings

SCRIPTS = [
    "torch.set_default_dtype(torch.float64)",
    "torch.set_float32_matmul_precision('medium')",
    "torch.backends.cudnn.benchmark = True",
    "torch.backends.cudnn.deterministic = True",
    "torch.backends.cudnn.enabled = False",
    "torch.backends.cuda.matmul.allow_tf32 = True; torch.backends.cudnn.allow_tf32 = False",
    "torch.backends.cuda.matmul.fp32_precision = 'tf32'",
    "torch.backends.fp32_precision = 'tf32'; torch.backends.cudnn.conv.fp32_precision = 'ieee'",
    "torch.backends.cuda.enable_flash_sdp(False)",
]


def settings_after(script, values):
    exec(script, {"torch": torch})
    apply_settings(values)
    return read_settings()


@pytest.mark.slow
@pytest.mark.parametrize("script", SCRIPTS)
def test_a_worker_has_the_settings_of_the_script(script):
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as processes:
        of_script = processes.apply(settings_after, (script, {}))
        assert processes.apply(settings_after, ("", of_script)) == of_script != read_settings()
