"""The callback for Lightning's Trainer. It is implemented in wrapper/lightning/."""

from decentral.wrapper.lightning import Average

__all__ = ["Average"]
