"""What all strategies of `wrap` share: the user's model and optimizers, replica groups, checks."""
