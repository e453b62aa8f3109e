"""Converts what earlier releases have stored to today's form, when it is read.

| file | converts |
|---|---|
| `checkpoints.py`, `workers.py`, `simulated_sites.py` | the checkpoints of a run |
| `runs.py`, `clipping.py`, `module_paths.py`, `task_files.py` | its config and directory |
| `sweeps.py` | a sweep's directory |
| `loops.py` | the states that loops with `wrap` have saved |
| `pickles.py` | the names of classes in users' pickles |

Only the code that reads such files may import this package; pyproject.toml lists it. A shared
bucket keeps the rules with which it was begun: see `wrapper/bucket/format_1/`.
"""
