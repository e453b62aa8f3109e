"""Decides which samples each worker reads in each step, and reads them.

sampler.py is the entry point. data_order.py keeps an epoch complete when workers leave or join.
"""
