# How much accuracy do smaller messages cost? 16 workers on a ring train on non-iid digits: Gossip
# SGD with float32 and with two wire formats, and CHOCO-SGD with five codecs and four consensus
# steps. All runs have the same learning rate.
#   decentral compare compare/wire_formats
# Expect: 115 runs. With the best consensus step, only the top 10% lose much accuracy.
name: compare-wire-formats
workers: 16
steps: 400
task:
  name: digits
  batch_size: 16
  model: {name: mlp, hidden: [64]}
  partition: {kind: dirichlet, alpha: 0.1}
optimizer: {name: sgd, lr: 0.3}
algorithm: {name: choco_sgd}
topology: {name: ring}
network: {compute_ms: 1}
record: {every: 400}
compare:
  grid:
    algorithm.consensus_step: [1.0, 0.6, 0.3, 0.1]
  methods:
    float32: {algorithm: {name: gossip_sgd}}
    wire-bfloat16: {algorithm: {name: gossip_sgd, wire: {name: bfloat16}}}
    wire-int8: {algorithm: {name: gossip_sgd, wire: {name: int8}}}
    CHOCO-bfloat16: {algorithm.compression: {name: bfloat16}}
    CHOCO-int8: {algorithm.compression: {name: int8}}
    CHOCO-2-bits: {algorithm.compression: {name: rotated, bits: 2}}
    CHOCO-top-10: {algorithm.compression: {name: top_k, fraction: 0.1}}
    CHOCO-sign: {algorithm.compression: {name: sign}}
  seeds: 5
  baseline: float32
