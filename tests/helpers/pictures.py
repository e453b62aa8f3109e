"""Small files of images."""

import numpy as np

GENERATOR = np.random.default_rng(0)


def pictures(count, shape=(8, 8, 3), classes=3):
    """Images whose class is given by their brightness."""
    y = np.arange(count) % classes
    noise = np.random.default_rng(count).integers(0, 40, (count, *shape))
    return (noise + 80 * y.reshape(-1, *[1] * len(shape))).astype(np.uint8), y


def write_cifar(folder, per_file=4):
    """A small version of the binary format: a byte for the class, then 3072 bytes."""
    batches = {}
    for name in [*(f"data_batch_{k}" for k in range(1, 6)), "test_batch"]:
        records = GENERATOR.integers(0, 256, (per_file, 3073)).astype(np.uint8)
        records[:, 0] %= 10
        records.tofile(folder / f"{name}.bin")
        batches[name] = records
    return batches
