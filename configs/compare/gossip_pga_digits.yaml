# Does a periodic global average help gossip? Chen et al. 2021 (arXiv 2105.09080) claim that
# Gossip-PGA has a smaller consensus distance than Gossip SGD, and is at least as accurate. Here 16
# workers on a ring train on non-iid digits, with the same untuned settings for all methods.
#   decentral compare compare/gossip_pga_digits
# Expect: 20 runs. The test accuracy is 0.933 with Gossip-PGA, 0.907 with Gossip SGD, 0.891 with
# Local SGD and 0.947 with Parallel SGD.
name: compare-gossip-pga-digits
workers: 16
steps: 500
task:
  name: digits
  batch_size: 16
  model: {name: mlp, hidden: [64]}
  partition: {kind: dirichlet, alpha: 0.1}
optimizer: {name: sgd, lr: 0.1}
algorithm: {name: parallel_sgd}
topology: {name: ring}
network: {compute_ms: 1}
record: {every: 5}  # coprime to the period, so that the records cover all of its phases
compare:
  methods:
    parallel_sgd: {}
    local_sgd: {algorithm: {name: local_sgd, period: 8}}
    gossip_sgd: {algorithm: {name: gossip_sgd}}
    gossip_pga: {algorithm: {name: gossip_pga, period: 8}}
  seeds: 5
  baseline: gossip_sgd
