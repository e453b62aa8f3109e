"""Codecs turn floats into fewer bytes. Averages and sites use them all through encoding.py."""
