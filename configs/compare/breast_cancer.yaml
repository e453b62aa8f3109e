# Local SGD against gossip on a real table, with exact gradients: logistic regression on 560 of the
# 569 samples of scikit-learn's breast cancer data, on 16 workers with very different shares of the
# two classes. Each method has its own best learning rate. Run it with
# `decentral compare compare/breast_cancer`.
# Expect: 147 runs; five minutes on one core. The gap to the optimum ends near 1e-3 for Local SGD and
# Gossip SGD, and below 1e-5 for the methods with a correction.
name: compare-breast-cancer
workers: 16
steps: 1000
dtype: float64
task:
  name: table
  sklearn: breast_cancer
  rows: 560  # 35 for each worker
  batch_size: 35
  standardize: true
  l2: 0.001
  partition: {kind: dirichlet, alpha: 0.3}
optimizer: {name: sgd, lr: 1.0}
algorithm: {name: parallel_sgd}
topology: {name: ring}
network: {latency_ms: 1, bandwidth_gbps: 0.1, compute_ms: 1}
record: {every: 20, evaluate_every: 20}
compare:
  grid:
    optimizer.lr: [0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 16.0]
  methods:
    local_sgd: {algorithm: {name: local_sgd, period: 10}}
    scaffold: {algorithm: {name: scaffold, period: 10}}
    proxskip: {algorithm: {name: proxskip, probability: 0.1}}
    gossip_sgd: {algorithm: {name: gossip_sgd}}
    gradient_tracking: {algorithm: {name: gradient_tracking}}
    gossip_pga: {algorithm: {name: gossip_pga, period: 10}}
    parallel_sgd: {}
  seeds: 3
  baseline: local_sgd
  pick: {keys: [optimizer.lr], by: optimality_gap}
