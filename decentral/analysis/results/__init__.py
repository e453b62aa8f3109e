"""The results of stored runs and sweeps, which `sweeps` and `reports` both use.

`runs.py` and `stored_sweep.py` read the files, `groups.py` groups the seeds, and `conditions.py`
finds the groups that compete. Only `ranking.py` decides which group is better. `contents.py`
combines these steps, and returns the `Results` of `final_results.py`.
"""
