"""Codecs turn floats into fewer bytes. Averages and sites use them all through encoding.py.

compression.py has the tables of codecs, and quantization.py the codec of `bits`.
"""
