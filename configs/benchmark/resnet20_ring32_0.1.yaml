# Unequal data: ResNet-20 on CIFAR-10, 32 workers on a ring, Dirichlet 0.1.
# Settings and figures are those of Ghaderyan and Werner 2026 (arXiv 2611.16871). Accuracy of the
# workers' own models there, in the order below: 45.1, 52.5, 80.3, 72.4, 82.1, 81.5, 85.6.
# 21 runs of 200 epochs, for a GPU: set sim.device=cuda. The first run downloads the images.
name: resnet20_ring32-0.1
workers: 32
steps: 9800
task:
  name: images
  data: cifar10
  batch_size: 32
  augment: true
  model: {name: resnet, depth: 20, norm: evo}
  partition: {kind: dirichlet, alpha: 0.1}
optimizer: {name: sgd, lr: 0.1}
lr_schedule: {name: step, milestones: [4900, 7350], gamma: 0.1}
algorithm: {name: gossip_sgd}
topology: {name: ring}
network: {compute_ms: 1}
record: {every: 98, evaluate_every: 980}
compare:
  methods:
    gossip_sgd: {}
    gradient_tracking:
      algorithm: {name: gradient_tracking}
      optimizer.lr: 0.05
    qg_dsgdm: {algorithm: {name: qg_dsgdm}}
    momentum_tracking:
      algorithm: {name: momentum_tracking}
      optimizer.lr: 0.05
    qg_gutm: {algorithm: {name: qg_gutm, mu: 0.04}}
    dpa_1g:
      algorithm: {name: dpa_1g, steps: 9800, b_steps: 1470, beta: 0.9, mu: 0.2}
      optimizer.lr: 5.0
      lr_schedule: {name: constant, factor: 1.0, warmup: 2450}
    dpa:
      algorithm: {name: dpa, steps: 9800, b_steps: 1470, beta: 0.9, mu: 0.2}
      optimizer.lr: 5.0
      lr_schedule: {name: constant, factor: 1.0, warmup: 2450}
  seeds: 3
