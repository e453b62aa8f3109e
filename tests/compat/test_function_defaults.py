"""A stored config omits the defaults of the functions that it chooses, so these must not change.

To change one, give the runs of earlier releases its old value in decentral/compat/defaults.py.
After changing or adding a default, run: python -m tests.compat.test_function_defaults
"""

import json
from pathlib import Path

from decentral import algorithms, tasks, topology
from decentral.engines.clock.jitter import JITTERS
from decentral.network.codecs import compression
from decentral.tasks import image_data
from decentral.tasks.table import TABLE_MODELS
from decentral.tasks.text import MODELS, TEXTS
from decentral.training.optim.lr_schedules import LR_SCHEDULES
from decentral.training.optim.optimizers import OPTIMIZERS
from decentral.utils.signatures import signature

FILE = Path(__file__).with_name("function_defaults.json")
TABLES = {
    "method": algorithms.PRESETS,
    "schedule": algorithms.SCHEDULES,
    "outer": algorithms.OUTER,
    "codec": compression.COMPRESSORS,
    "task": tasks.TASKS,
    "model": tasks.MODELS,
    "partition": tasks.PARTITIONS,
    "images": image_data.IMAGES,
    "table model": TABLE_MODELS,
    "texts": TEXTS,
    "text model": MODELS,
    "topology": topology.GENERATORS,
    "jitter": JITTERS,
    "lr_schedule": LR_SCHEDULES,
    "optimizer": OPTIMIZERS,
}


def defaults():
    return {
        f"{kind} {name}: {option}": repr(parameter.default)
        for kind, functions in TABLES.items()
        for name, function in functions.items()
        for option, parameter in signature(function).parameters.items()
        if parameter.default is not parameter.empty
    }


def test_the_functions_of_a_config_keep_their_defaults():
    assert defaults() == json.loads(FILE.read_text())


if __name__ == "__main__":
    FILE.write_text(json.dumps(defaults(), indent=0) + "\n")
