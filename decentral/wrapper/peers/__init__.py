"""The strategy of `wrap` for workers that are connected through torch.distributed."""
