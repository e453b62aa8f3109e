# The loss settles, the gradient does not (Zhang et al. 2022, arXiv 2110.06256): at a constant
# learning rate the loss stops falling while the norm of the full gradient stays where it is; the
# model goes on moving in a distribution that no longer changes. Real 8x8 digits of which a fifth have
# wrong labels, a network too small to learn them by heart, 8 workers, parallel SGD.
# Expect: over the last third of the run the loss falls by a few percent while the squared norm of
# the full gradient stays at 0.02, 0.13 and 0.20, the larger the higher the rate. 9 runs of 3000 steps,
# a minute on one core.
name: paper-invariant
workers: 8
steps: 3000
task: {name: digits, batch_size: 4, label_noise: 0.2, model: {name: mlp, hidden: [8]}}
optimizer: {name: sgd, lr: 0.1}
algorithm: {name: parallel_sgd}
network: {compute_ms: 1}
record: {every: 100, evaluate_every: 1000}
diagnostics: {every: 100, gradient_norms: {batches: 32}}
compare:
  methods:
    lr-0_03: {optimizer.lr: 0.03}
    lr-0_1: {optimizer.lr: 0.1}
    lr-0_3: {optimizer.lr: 0.3}
  seeds: 3
