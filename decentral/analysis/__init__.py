"""Compares runs. Nothing here takes part in training.

sweeps/ runs one config with many values (`decentral compare`). results/ reads stored runs and
computes statistics and verdicts. reports/ renders these as tables, pages and figures.
"""
