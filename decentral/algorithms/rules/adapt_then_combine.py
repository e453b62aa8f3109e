"""The name under which users import the rule of Local SGD and gossip SGD, from the core."""

from decentral.core.adapt_then_combine import AdaptThenCombine

__all__ = ["AdaptThenCombine"]
