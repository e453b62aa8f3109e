"""Code shared by all strategies of `wrap`: the model, optimizers, replica groups and checks."""
