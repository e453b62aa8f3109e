# Gossip-PGA's table of deep learning (see deep_digits.yaml beside this file) on CIFAR-10, with the
# ResNet-20 of He et al. 2016: 8 workers, BatchNorm, one-peer exponential graph, H = 6, and the
# paper's ratio of communication to computing.
# The first run downloads the images, 170 MB (docs/own_task.md).
# 5 runs of 50 epochs, for a GPU: run it with sim.device=cuda. To compare equal simulated time
# instead of equal steps, add compare.budget.seconds. These keys race three methods for a few
# epochs, which takes over an hour on two CPU cores:
#   compare.budget.seconds=420 compare.methods.gossip=null compare.methods.aga=null
#   lr_schedule.warmup=2000 record.every=10 record.evaluate_every=null record.evaluations=8
#   record.train_samples=2000 record.worker_test_samples=250
name: paper-deep-images
workers: 8
steps: 19500
task:
  name: images
  data: cifar10
  batch_size: 16
  augment: true
  model: {name: resnet, depth: 20, norm: batch}
optimizer: {name: sgd, lr: 0.1, momentum: 0.9, nesterov: true, weight_decay: 1.0e-4}
lr_schedule: {name: linear_to_zero, warmup: 400}
algorithm: {name: parallel_sgd}
# For 272,282 parameters: see deep_digits.yaml.
network: {latency_ms: 1.2653, bandwidth_gbps: 0.05858098, all_reduce_gbps: 0.055352, compute_ms: 146}
record: {every: 50, evaluate_every: 390}
checkpoint: {every: 390}
compare:
  methods:
    parallel: {}
    local: {algorithm: {name: local_sgd, period: 6}}
    gossip: {algorithm: {name: gossip_sgd}, topology: {name: one_peer_exponential}}
    pga: {algorithm: {name: gossip_pga, period: 6}, topology: {name: one_peer_exponential}}
    aga:
      algorithm: {name: gossip_aga, initial_period: 6, warmup: 400}
      topology: {name: one_peer_exponential}
  seeds: 1
  baseline: parallel
