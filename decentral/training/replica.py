"""The name under which users import `Replica`. core/replica.py defines it."""

from decentral.core.replica import Replica

__all__ = ["Replica"]
