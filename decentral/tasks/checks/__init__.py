"""Finds common mistakes in a task, and verifies that two processes have built the same task.

The arguments of `Task` are checked by that class itself.
"""
