"""Local optimizers and learning-rate schedules, by the names that configs use.

optimizers.py and lr_schedules.py have the tables. training/worker_optimizer.py steps the optimizer.
"""
