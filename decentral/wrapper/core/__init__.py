"""Code shared by all strategies of `wrap`: the model, optimizers, replica groups and checks.

strategy.py has the interface that peers/, site/ and elastic.py implement.
"""
