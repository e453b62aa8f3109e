"""One worker's model, gradient and local optimizer. The simulator stacks several workers here.

model/ computes gradients, and optim/ has the optimizers and learning-rate schedules. Most other
files add optional features to the core's replica. asynchronous.py has that of asynchronous methods.
"""

from decentral.utils.imports import lazy_modules

__getattr__ = lazy_modules(__name__, "replica", "rule")
