"""The arguments and the help of all commands, grouped by subject.

A command only converts its arguments, and calls `engines`, `analysis` or a module of cli/tools/.
"""
