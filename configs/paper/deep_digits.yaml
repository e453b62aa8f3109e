# Gossip-PGA's table of deep learning (Chen et al. 2021, arXiv 2105.09080, ImageNet), on data that
# every machine has: real 8x8 digits, uneven shares, 8 workers, one-peer exponential graph, H = 6,
# and a network on which an all-reduce takes 278 ms, a one-peer exchange 150 ms and a step 146 ms of
# computing, as in the paper.
# Expect: accuracies within two points of each other, parallel SGD and PGA best, and simulated time
# as in the paper: PGA 0.75 of parallel SGD's. 25 runs of 300 steps, under a minute on two cores.
name: paper-deep-digits
workers: 8
steps: 300
task:
  name: digits
  batch_size: 16
  model: {name: mlp, hidden: [64]}
  partition: {kind: dirichlet, alpha: 0.3}
optimizer: {name: sgd, lr: 0.1, momentum: 0.9, nesterov: true}
algorithm: {name: parallel_sgd}
# The model has 19,240 bytes. An exchange takes one latency and one model at `bandwidth_gbps`: 150 ms.
# An all-reduce takes two latencies and 1.75 models at `all_reduce_gbps`: 278 ms.
network: {latency_ms: 1.2653, bandwidth_gbps: 0.001034863, all_reduce_gbps: 0.000977822, compute_ms: 146}
record: {every: 10, evaluate_every: 50}
compare:
  methods:
    parallel: {}
    local: {algorithm: {name: local_sgd, period: 6}}
    gossip: {algorithm: {name: gossip_sgd}, topology: {name: one_peer_exponential}}
    pga: {algorithm: {name: gossip_pga, period: 6}, topology: {name: one_peer_exponential}}
    aga:
      algorithm: {name: gossip_aga, initial_period: 6, warmup: 30}
      topology: {name: one_peer_exponential}
  seeds: 5
  baseline: parallel
