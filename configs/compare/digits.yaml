# Five gossip methods on three topologies, each with its best learning rate of four by a validation
# split, five seeds of each, against parallel and Local SGD: 16 workers with uneven shares of real
# 8x8 digits. Run it with `decentral compare configs/compare/digits.yaml`.
# Expect: 340 runs of 500 steps; seven minutes on two cores. Accuracies lie between 0.941 (Local SGD)
# and 0.974 (gradient tracking); parallel SGD has 0.972. The best rate is 0.3 or 1. QG momentum, whose
# steps are ten times as long, takes the lowest rate, 0.1, and the report warns about that.
name: compare-digits
workers: 16
steps: 500
task:
  name: digits
  batch_size: 16
  model: {name: mlp, hidden: [64]}
  partition: {kind: dirichlet, alpha: 0.3}
  validation: 0.1
optimizer: {name: sgd, lr: 0.1}
algorithm: {name: parallel_sgd}
network: {latency_ms: 0.1, bandwidth_gbps: 1, compute_ms: 2}
record: {every: 20, evaluate_every: 100}
compare:
  grid:
    topology.name: [ring, torus, exponential]
    optimizer.lr: [0.1, 0.3, 1.0, 2.0]
  methods:
    parallel_sgd: {}
    local_sgd: {algorithm: {name: local_sgd, period: 8}}
    gossip_sgd: {algorithm: {name: gossip_sgd}}
    gossip_pga: {algorithm: {name: gossip_pga, period: 8}}
    gossip_aga: {algorithm: {name: gossip_aga, initial_period: 4, warmup: 50}}
    gradient_tracking: {algorithm: {name: gradient_tracking}}
    qg_dsgdm: {algorithm: {name: qg_dsgdm, beta: 0.9, mu: 0.9}}
  seeds: 5
  baseline: parallel_sgd
  pick: {keys: [optimizer.lr], by: validation_loss}
