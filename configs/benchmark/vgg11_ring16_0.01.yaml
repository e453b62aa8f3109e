# Unequal data: VGG-11 on CIFAR-10, 16 workers on a ring, Dirichlet 0.01.
# Settings and figures are those of Ghaderyan and Werner 2026 (arXiv 2611.16871). Accuracy of the
# workers' own models there, in the order below: 40.7, 70.6, 63.1, 65.3, 75.7, 75.7, 76.8.
# 21 runs of 200 epochs, for a GPU: set sim.device=cuda. The first run downloads the images.
name: vgg11_ring16-0.01
workers: 16
steps: 19600
task:
  name: images
  data: cifar10
  batch_size: 32
  augment: true
  model: {name: vgg11}
  partition: {kind: dirichlet, alpha: 0.01}
optimizer: {name: sgd, lr: 0.1}
lr_schedule: {name: step, milestones: [9800, 14700], gamma: 0.1}
algorithm: {name: gossip_sgd}
topology: {name: ring}
network: {compute_ms: 1}
record: {every: 98, evaluate_every: 980}
compare:
  methods:
    gossip_sgd: {}
    gradient_tracking: {algorithm: {name: gradient_tracking}}
    qg_dsgdm: {algorithm: {name: qg_dsgdm}}
    momentum_tracking:
      algorithm: {name: momentum_tracking}
      optimizer.lr: 0.05
    qg_gutm: {algorithm: {name: qg_gutm, mu: 0.09}}
    dpa_1g:
      algorithm: {name: dpa_1g, steps: 19600, b_steps: 5880, beta: 0.95, mu: 0.15}
      optimizer.lr: 5.0
      lr_schedule: {name: constant, factor: 1.0, warmup: 9800}
    dpa:
      algorithm: {name: dpa, steps: 19600, b_steps: 5880, beta: 0.95, mu: 0.15}
      optimizer.lr: 5.0
      lr_schedule: {name: constant, factor: 1.0, warmup: 9800}
  seeds: 3
