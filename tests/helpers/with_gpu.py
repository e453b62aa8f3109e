"""What the fork server of `pretended_gpu.gpu_cluster` imports, so that its workers have a GPU."""

import tests.helpers.preloaded  # noqa: F401
from tests.helpers import pretended_gpu

pretended_gpu.pretend()
