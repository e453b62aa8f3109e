# What does `algorithm.ddp_recipe` gain? Sixteen workers learn digits with AdamW and clipping. All
# methods have the settings that suit DDP, and take the same steps. No download is needed.
#   decentral compare compare/ddp_recipe
# Expect: 15 runs; a minute or two. The recipe removes about three quarters of the gap to DDP's
# test loss for Gossip-PGA, and 70% for Local SGD.
name: ddp-recipe
workers: 16
steps: 150
task: {name: digits, batch_size: 2, model: {name: mlp, hidden: [64, 64]}}
optimizer: {name: adamw, lr: 0.02, betas: [0.9, 0.95], weight_decay: 0.05}
gradient: {clip_norm: 1.0}
lr_schedule: {name: linear_to_zero, warmup_ratio: 0.1}
algorithm: {name: gossip_pga, period: 8}
topology: one_peer_exponential
network: {compute_ms: 5}
record: {every: 10, evaluate_every: 30}
compare:
  methods:
    DDP: {algorithm: parallel_sgd}
    Gossip-PGA: {}
    Gossip-PGA-with-recipe: {algorithm.ddp_recipe: true}
    Local-SGD: {algorithm.name: local_sgd}
    Local-SGD-with-recipe: {algorithm.name: local_sgd, algorithm.ddp_recipe: true}
  seeds: 3
  baseline: DDP
