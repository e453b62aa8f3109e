"""The documented import path of `AdaptThenCombine`, the base of many user-defined step rules."""

from decentral.algorithms.rules.adapt_then_combine import AdaptThenCombine

__all__ = ["AdaptThenCombine"]
