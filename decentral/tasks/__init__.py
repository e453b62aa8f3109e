"""Tasks: a model, a loss and data. task.py has the class `Task`.

A config names a function `(workers, seed, *, options) -> Task`, and `TASKS` has the built-in ones.
Configs and pickled models store the paths of their modules. partition.py splits the data over the
workers, sampling/ chooses the samples of each step, and batches/ turns them into batches.
"""

from collections.abc import Callable

from decentral.tasks.data import Data, fetch, known_labels, labels, length
from decentral.tasks.digits import digits
from decentral.tasks.images import images
from decentral.tasks.logistic import logistic
from decentral.tasks.models import MODELS, build_model, seeded
from decentral.tasks.partition import PARTITIONS, by_class, dirichlet, hold_out, iid, label_counts
from decentral.tasks.quadratic import quadratic
from decentral.tasks.sampling.reader import Reader
from decentral.tasks.sampling.sampler import FullSampler, Sampler, StreamSampler, read
from decentral.tasks.stream import Stream
from decentral.tasks.table import table
from decentral.tasks.task import Task, narrowed
from decentral.tasks.text import text

TASKS: dict[str, Callable[..., Task]] = {
    "quadratic": quadratic,
    "logistic": logistic,
    "digits": digits,
    "text": text,
    "images": images,
    "table": table,
}
