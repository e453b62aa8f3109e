"""Averages with a codec, now or later.

encoded.py averages any tensor with any codec, for gradients, pseudo-gradients and models. models.py
applies such averages to the workers' models, and in_parts.py during the backward pass.
"""
