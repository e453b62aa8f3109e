# Which method copes with non-iid data? Ten methods train on digits with 16 workers, from mild to
# extreme heterogeneity (Dirichlet alpha 1, 0.1 and 0.01), each with four learning rates. It follows
# the table of Vogels et al. 2021 (RelaySGD, arXiv 2110.04175), on a smaller task.
#   decentral compare compare/heterogeneity
# Expect: 360 runs. Choosing each method's rate by its test accuracy is slightly optimistic. To let
# held-out samples choose it:
#   decentral compare compare/heterogeneity task.validation=0.1 'compare.pick={keys: [optimizer.lr]}'
name: compare-heterogeneity
workers: 16
steps: 400
task:
  name: digits
  batch_size: 16
  model: {name: mlp, hidden: [64]}
  partition: {kind: dirichlet, alpha: 0.1}
optimizer: {name: sgd, lr: 1.0}
algorithm: {name: parallel_sgd}
topology: {name: ring}
network: {compute_ms: 1}
record: {every: 400}
compare:
  grid:
    task.partition.alpha: [1.0, 0.1, 0.01]
    optimizer.lr: [0.1, 0.3, 1.0, 3.0]
  methods:
    parallel_sgd: {}
    gossip_sgd: {algorithm: {name: gossip_sgd}}
    gossip_momentum:
      {algorithm: {name: gossip_sgd}, optimizer.momentum: 0.9, optimizer.nesterov: true}
    qg_dsgdm: {algorithm: {name: qg_dsgdm}}
    # On a ring of even size, W has the eigenvalue -1/3, for which D2 is unstable.
    d2: {algorithm: {name: d2}, topology: {name: ring, weights: lazy}}
    gradient_tracking: {algorithm: {name: gradient_tracking}}
    sgp: {algorithm: {name: sgp}, topology: {name: exponential}}
    relay_sgd: {algorithm: {name: relay_sgd}, topology: {name: tree}}
    choco_sgd:
      algorithm: {name: choco_sgd, compression: {name: top_k, fraction: 0.1}, consensus_step: 0.3}
    gossip_pga: {algorithm: {name: gossip_pga, period: 8}}
  seeds: 3
  baseline: parallel_sgd
