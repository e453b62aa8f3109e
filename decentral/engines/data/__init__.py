"""Which samples a run uses for what. An `Experiment` provides one object of each class.

training_data.py has the workers' shards and samplers, and evaluation_data.py the sets on which
models are evaluated. The data themselves, and the code that reads them, are in tasks/.
"""
