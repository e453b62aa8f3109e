"""One worker's model, gradient and local optimizer. The simulator stacks several workers here.

replica.py has `Replica`, against which step rules are written, and rule.py their base classes.
synchronous.py and asynchronous.py run the steps of a `Segment` for an engine. model/ computes
gradients, and optim/ has the optimizers and learning-rate schedules.
"""

from decentral.utils.imports import lazy_modules

__getattr__ = lazy_modules(__name__, "replica", "rule")
