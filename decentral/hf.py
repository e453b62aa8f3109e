"""The callback for the Trainer of transformers. It is implemented in wrapper/hf.py."""

from decentral.wrapper.hf import Average

__all__ = ["Average"]
