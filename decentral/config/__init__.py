"""The config of a run: its schema, how it is read, and how options are checked."""

from decentral.compat.programs import moved_names

__getattr__ = moved_names(__name__)
