"""The names under which users import the exchanges' interface, from core/comm.py."""

from decentral.core.comm import Averaging, Comm

__all__ = ["Averaging", "Comm"]
