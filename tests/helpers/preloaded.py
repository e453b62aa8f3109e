"""What the fork server of the shared cluster imports, so that its workers need not.

torch imports torch._dynamo with the first optimizer.
"""

import pandas  # noqa: F401
import pytest  # noqa: F401
import torch._dynamo  # noqa: F401

import decentral.cli
import decentral.engines.cluster.worker
import decentral.engines.runner
import decentral.wrapper.wrapping  # noqa: F401
