# Momentum or not at small learning rates (Wang et al. 2023, arXiv 2307.15196): SGD with heavy-ball
# momentum 0.9 beside plain SGD at the same effective learning rate lr / (1 - 0.9), from small to
# large; 8 workers with batches of 4, so that gradients are noisy; real 8x8 digits.
# Expect: curves that run together up to 0.5; at 2.5 plain SGD learns nothing, momentum does. 24
# runs of 600 steps, under a minute on one core.
name: paper-momentum
workers: 8
steps: 600
task: {name: digits, batch_size: 4, model: {name: mlp, hidden: [32]}}
optimizer: {name: sgd, lr: 0.1}
algorithm: {name: parallel_sgd}
network: {compute_ms: 1}
record: {every: 50, evaluate_every: 250}
compare:
  methods:
    plain-0_02: {optimizer.lr: 0.02}
    momentum-0_02: {optimizer.lr: 0.002, optimizer.momentum: 0.9}
    plain-0_1: {optimizer.lr: 0.1}
    momentum-0_1: {optimizer.lr: 0.01, optimizer.momentum: 0.9}
    plain-0_5: {optimizer.lr: 0.5}
    momentum-0_5: {optimizer.lr: 0.05, optimizer.momentum: 0.9}
    plain-2_5: {optimizer.lr: 2.5}
    momentum-2_5: {optimizer.lr: 0.25, optimizer.momentum: 0.9}
  seeds: 3
