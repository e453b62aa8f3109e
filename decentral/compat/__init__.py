"""Converts what earlier releases have stored to today's form, when it is read.

| stored data | its layout is described in | converted by |
|---|---|---|
| checkpoints | checkpoints/checkpoints.py | checkpoints.py, workers.py, simulated_sites.py |
| runs | records/run_directory.py | runs.py, module_paths.py, task_files.py |
| configs | config/schema.py | defaults.py, clipping.py, attributes.py |
| the user's code | records/run_directory.py | code_copies.py |
| sweeps | analysis/results/stored_sweep.py | sweeps.py |
| `decentral.save` | wrapper/checkpoint.py, wrapper/saving/folder.py | loops.py |
| buckets | sites/files.py | sites/format_1/ |
| users' pickles | | pickles.py |

checkpoints.py, runs.py and loops.py say which release wrote which format. Buckets have format 1 in
release 0.2, and format 2 in later releases. A bucket keeps the rules with which it was begun.

Only the code that reads such files may import this package; pyproject.toml lists it.
"""
