"""What the fork server of the shared cluster imports, so that its workers need not.

torch imports torch._dynamo with the first optimizer.
"""

import pytest  # noqa: F401
import torch._dynamo  # noqa: F401

import decentral.cluster.worker
import decentral.wrapper  # noqa: F401
