# The entrants of the map in the README, with 2, 8 and 32 workers, on similar and on dissimilar shards
# of CIFAR-10 at 8x8 pixels. Each trains for three lengths, with its best learning rate of six.
# Expect: about 5,000 runs, and several hours on two cores. `python -m benchmarks.methods.map_runs`
# reads this file, and tries only the rates near the best.
name: map
workers: 2
steps: 1024
task:
  name: images
  data: cifar10
  downscale: 4
  model: {name: mlp, hidden: [64]}
  batch_size: 4
  validation: 0.1
optimizer: {name: sgd, lr: 0.006, momentum: 0.9}
scale_lr: {rule: sqrt, reference_batch: 4}  # so that one grid of rates suits all numbers of workers
lr_schedule: {name: linear_to_zero}
algorithm: {name: parallel_sgd}
network: {compute_ms: 20}
record: {every: 32768, worker_test_samples: 1, train_samples: 1}
compare:
  grid:
    workers: [2, 8, 32]
    task.partition: [{kind: iid}, {kind: dirichlet, alpha: 0.1}]
    steps: [64, 256, 1024]
    optimizer.lr: [0.0015, 0.003, 0.006, 0.012, 0.024, 0.048]
  methods:
    Parallel-SGD: {}
    4-bits: {algorithm.bits: 4}
    2-bits: {algorithm.bits: 2}
    1-bit: {algorithm.bits: 1}
    2-bits-4-batches: {algorithm.bits: 2, gradient.accumulate: 4}
    2-bits-16-batches: {algorithm.bits: 2, gradient.accumulate: 16}
    Local-SGD-H2-2-bits-overlap: {algorithm: {name: local_sgd, period: 2, bits: 2, overlap: true}}
    Local-SGD-H8-2-bits-overlap: {algorithm: {name: local_sgd, period: 8, bits: 2, overlap: true}}
    Local-SGD-H32-2-bits: {algorithm: {name: local_sgd, period: 32, bits: 2}}
    Local-SGD-8: {algorithm: {name: local_sgd, period: 8}}
    Local-SGD-32: {algorithm: {name: local_sgd, period: 32}}
    DiLoCo-32: {algorithm: {name: diloco, period: 32, momentum: 0.5}}
    DiLoCo-128: {algorithm: {name: diloco, period: 128, momentum: 0.5}}
    DiLoCo-H8-2-bits: {algorithm: {name: diloco, period: 8, momentum: 0.5, bits: 2}}
    DiLoCo-H32-2-bits: {algorithm: {name: diloco, period: 32, momentum: 0.5, bits: 2}}
    DiLoCo-H128-2-bits: {algorithm: {name: diloco, period: 128, momentum: 0.5, bits: 2}}
    Gossip-ring: {algorithm: {name: gossip_sgd}, topology: ring}
    Gossip-one-peer: {algorithm: {name: gossip_sgd}, topology: one_peer_exponential}
    Gossip-PGA: {algorithm: {name: gossip_pga, period: 32}, topology: one_peer_exponential}
    Gossip-2-bits:
      algorithm: {name: choco_sgd, compression: {name: rotated, bits: 2}, consensus_step: 1.0}
      topology: ring
    Gossip-2-bits-overlap:
      algorithm:
        {name: choco_sgd, compression: {name: rotated, bits: 2}, consensus_step: 1.0, overlap: true}
      topology: ring
    Gossip-PGA-H8-2-bits:
      algorithm: {name: gossip_pga, period: 8, bits: 2}
      topology: one_peer_exponential
    Gossip-PGA-H8-2-bits-overlap:
      algorithm: {name: gossip_pga, period: 8, bits: 2, overlap: true}
      topology: one_peer_exponential
    One-machine: {workers: 1, task.partition: {kind: iid}, steps: 1024}
    One-machine-2: {workers: 1, task.partition: {kind: iid}, steps: 2048}
    One-machine-4: {workers: 1, task.partition: {kind: iid}, steps: 4096}
    One-machine-8: {workers: 1, task.partition: {kind: iid}, steps: 8192}
    One-machine-16: {workers: 1, task.partition: {kind: iid}, steps: 16384}
    One-machine-32: {workers: 1, task.partition: {kind: iid}, steps: 32768}
  seeds: 2
  pick: {keys: [optimizer.lr]}
