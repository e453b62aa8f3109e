"""Times of training ResNet-50 that others have published."""

# ResNet-50 on ImageNet, 256 GPUs, one-peer exponential graph, H=6 (Chen et al. 2021): epochs and
# hours to 76% top-1, and milliseconds of a step's compute, all-reduce and one-peer exchange.
WORKERS, PERIOD, COMPUTE_MS, ALL_REDUCE_MS, ONE_PEER_MS = 256, 6, 146, 278, 150
EPOCHS_AND_HOURS = {
    "parallel_sgd": (94, 1.74),
    "gossip_sgd": (198, 2.55),
    "gossip_pga": (109, 1.50),
    "gossip_aga": (91, 1.20),
}
IMAGES, BATCH = 1_281_167, 8192  # 32 a GPU
MEASURED_MS = {
    "parallel_sgd": COMPUTE_MS + ALL_REDUCE_MS,
    "gossip_sgd": COMPUTE_MS + ONE_PEER_MS,
    "gossip_pga": COMPUTE_MS + (ALL_REDUCE_MS + (PERIOD - 1) * ONE_PEER_MS) / PERIOD,
}
