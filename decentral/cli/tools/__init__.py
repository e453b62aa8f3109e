"""The implementations of the commands that neither train a model nor compare runs.

plan/, profile/, doctor/, measure.py, topology.py and methods.py help to choose a setup. watch.py
follows runs, connectivity.py inspects trained models, and bucket_models.py exports from a bucket.
"""
