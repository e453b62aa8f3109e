"""Compare methods by running one config with many combinations of values and seeds.

The entry point is `driver.compare`, also available as `decentral.compare`. `spec.py` expands a
sweep into points, `processes.py` and `on_ray.py` run the points, and `pick.py` picks the best
values.
"""
