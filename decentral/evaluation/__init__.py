"""Evaluation of models during a run: loss, accuracy, sharpness and gradient norms."""
