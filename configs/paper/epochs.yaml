# The learning-rate schedule of Gossip-PGA's ImageNet runs (Chen et al. 2021, arXiv 2105.09080),
# written once for 8 and 32 workers: 120 epochs, a warm-up of 5, and a tenth of the rate after epochs
# 30, 60 and 90. The data and the network are those of deep_digits.yaml beside this file.
# Expect: with 8 workers, the best models have an accuracy of 0.969 (parallel SGD), 0.964 (PGA) and
# 0.958 (gossip); with 32, of 0.956, 0.947 and 0.947. 18 runs, three minutes on one core.
name: paper-epochs
workers: 8
epochs: 120
task:
  name: digits
  batch_size: 8
  model: {name: mlp, hidden: [64]}
  partition: {kind: dirichlet, alpha: 0.3}
  validation: 0.1
optimizer: {name: sgd, lr: 0.1, momentum: 0.9, nesterov: true}
# Milestones count from the end of the warm-up.
lr_schedule: {name: step, interval: epoch, warmup: 5, milestones: [25, 55, 85], gamma: 0.1}
algorithm: {name: parallel_sgd}
network: {latency_ms: 1.2653, bandwidth_gbps: 0.001034863, all_reduce_gbps: 0.000977822, compute_ms: 146}
record: {every: 42, evaluate_every: epoch, metric_for_best_model: accuracy}
compare:
  methods:
    parallel: {}
    gossip: {algorithm: {name: gossip_sgd}, topology: {name: one_peer_exponential}}
    pga: {algorithm: {name: gossip_pga, period: 6}, topology: {name: one_peer_exponential}}
  grid: {workers: [8, 32]}
  seeds: 3
  baseline: parallel
