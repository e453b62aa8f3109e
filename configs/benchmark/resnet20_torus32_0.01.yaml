# Unequal data: ResNet-20 on CIFAR-10, 32 workers on a torus, Dirichlet 0.01.
# Settings and figures are those of Ghaderyan and Werner 2026 (arXiv 2611.16871). Accuracy of the
# workers' own models there, in the order below: 84.8, 85.9, 85.3, 86.4.
# The papers' torus is a ring with links to the workers four places further.
# 12 runs of 200 epochs, for a GPU: set sim.device=cuda. The first run downloads the images.
name: resnet20_torus32-0.01
workers: 32
steps: 9800
task:
  name: images
  data: cifar10
  batch_size: 32
  augment: true
  model: {name: resnet, depth: 20, norm: evo}
  partition: {kind: dirichlet, alpha: 0.01}
optimizer: {name: sgd, lr: 0.1}
lr_schedule: {name: step, milestones: [4900, 7350], gamma: 0.1}
algorithm: {name: gossip_sgd}
topology: {name: circulant32}
network: {compute_ms: 1}
record: {every: 98, evaluate_every: 980}
compare:
  methods:
    qg_dsgdm: {algorithm: {name: qg_dsgdm}}
    qg_gutm: {algorithm: {name: qg_gutm, mu: 0.05}}
    dpa_1g:
      algorithm: {name: dpa_1g, steps: 9800, b_steps: 2940, beta: 0.9, mu: 0.3}
      optimizer.lr: 5.0
      lr_schedule: {name: constant, factor: 1.0, warmup: 4900}
    dpa:
      algorithm: {name: dpa, steps: 9800, b_steps: 2940, beta: 0.9, mu: 0.3}
      optimizer.lr: 5.0
      lr_schedule: {name: constant, factor: 1.0, warmup: 4900}
  seeds: 3
