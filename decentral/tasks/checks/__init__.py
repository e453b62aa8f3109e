"""Checks of a task that has been built: common mistakes, and whether two processes built the same.

The arguments of `Task` are checked by that class itself.
"""
