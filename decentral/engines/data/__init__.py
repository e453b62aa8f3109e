"""Selects the samples for training and evaluation: `Experiment.data` and `evaluation_data`.

training_data.py has the workers' shards and samplers, and evaluation_data.py the sets on which
models are evaluated. The data themselves, and the code that reads them, are in tasks/.
"""
