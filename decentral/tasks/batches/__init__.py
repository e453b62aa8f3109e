"""Batches: how samples are collated, and how a batch becomes the arguments of a model.

A batch may be any nest of tensors (nests.py). sampling/ decides which samples it contains.
"""
