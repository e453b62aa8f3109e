"""The user's module as flat vectors, and its forward and backward passes.

flat_model.py stores the parameters, and module_gradient.py computes one worker's gradient.
gradient_buckets.py reports when a part of it is final, so that it can be sent early.
"""
