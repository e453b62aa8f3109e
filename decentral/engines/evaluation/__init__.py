"""Evaluation of the averaged model during a run: loss, metrics, sharpness and gradient norms.

averaged_model.py builds that model, and scoring.py runs it on the test set. probe.py plans that
before the run. On a cluster, cluster/shared_evaluation.py divides this work among the workers.
"""
