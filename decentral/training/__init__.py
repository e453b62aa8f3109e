"""The training of a worker: the replica, gradients, optimizers and batches."""
