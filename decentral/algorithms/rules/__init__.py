"""The step rules, one in each file. A step rule defines what a worker does in one step."""

from decentral.utils.imports import lazy_modules

__getattr__ = lazy_modules(__name__, "adapt_then_combine")
