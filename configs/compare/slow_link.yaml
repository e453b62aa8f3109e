# A race of eight workers on a link where sending the model takes as long as 16 steps: Gossip-PGA and
# Local SGD with `bits` and `overlap`, against quantized gradients that travel during the backward
# pass. An MLP learns CIFAR-10 at 8x8 pixels. The first run downloads the images.
#   decentral compare compare/slow_link
# Expect: 324 runs, of a few seconds each. Gossip-PGA with both options is worth about 6 machines on
# similar data, and loses to quantized gradients on dissimilar data.
name: slow-link
workers: 8
steps: 1024
task:
  name: images
  data: cifar10
  downscale: 4
  model: {name: mlp, hidden: [64]}
  batch_size: 4
  validation: 0.1
optimizer: {name: sgd, lr: 0.016, momentum: 0.9}
scale_lr: {rule: sqrt, reference_batch: 4}  # so that one grid of rates suits all methods
lr_schedule: {name: linear_to_zero, warmup: 102}
algorithm: {name: parallel_sgd}
network: {compute_ms: 20, bandwidth_gbps: 0.0013, latency_ms: 0, overhead: 0}
record: {every: 32768, worker_test_samples: 1, train_samples: 1}
compare:
  budget: {seconds: 20.48}
  grid:
    task.partition: [{kind: iid}, {kind: dirichlet, alpha: 0.1}]
    optimizer.lr: [0.002, 0.004, 0.008, 0.016, 0.032, 0.064]
  methods:
    DDP-free-network: {network.bandwidth_gbps: 1000, network.overlap: true}
    Gradients-2-bits: {algorithm.bits: 2, network.overlap: true}
    Gradients-2-bits-2-batches:
      {algorithm.bits: 2, network.overlap: true, gradient.accumulate: 2}
    Gradients-2-bits-4-batches:
      {algorithm.bits: 2, network.overlap: true, gradient.accumulate: 4}
    Gossip-PGA: {algorithm: {name: gossip_pga, period: 8}, topology: one_peer_exponential}
    Gossip-PGA-2-bits-overlap:
      algorithm: {name: gossip_pga, period: 8, bits: 2, overlap: true}
      topology: one_peer_exponential
    Local-SGD-2-bits-overlap: {algorithm: {name: local_sgd, period: 2, bits: 2, overlap: true}}
  one_machine: [1, 2, 4, 9]
  seeds: 3
  pick: {keys: [optimizer.lr]}
