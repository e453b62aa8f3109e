"""The simulator, which runs all workers in one process. The entry point is engine.py.

The workers' models are the rows of one tensor, and stacked_gradient.py computes all their
gradients: in chunked_passes.py or worker_modules.py, as choice_of_path.py decides.
fast/ has optimizations.
"""
