# Does Local SGD generalise better than SGD (Lin et al. 2020, arXiv 1808.07217; Gu et al. 2023,
# arXiv 2303.01215)? Their recipe, small: a phase of SGD that all methods share, up to the step at
# which the learning rate falls to a fifth, then a long phase at that small rate, with averages
# at every step (SGD with the same total batch) or every H-th. Real 8x8 digits, of which 179 train.
# Expect: a test accuracy of 0.75 for SGD and 0.78 for H = 128, but no smaller sharpness. 12 runs of
# 3000 steps, about a minute on one core.
name: paper-generalisation
workers: 8
steps: 3000
task:
  name: digits
  batch_size: 4
  test_fraction: 0.9
  label_noise: 0.2
  model: {name: mlp, hidden: [32]}
optimizer: {name: sgd, lr: 0.5, weight_decay: 0.0005}
lr_schedule: {name: step, milestones: [500], gamma: 0.2}
algorithm: {name: post_local_sgd, period: 1, start: 500}
network: {compute_ms: 1}
record: {every: 100, evaluate_every: 500}
diagnostics: {every: 1000, sharpness: {}, trace: {vectors: 16}}
compare:
  methods:
    sgd: {}
    local-8: {algorithm.period: 8}
    local-32: {algorithm.period: 32}
    local-128: {algorithm.period: 128}
  seeds: 3
  baseline: sgd
