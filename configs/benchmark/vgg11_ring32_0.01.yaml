# Unequal data: VGG-11 on CIFAR-10, 32 workers on a ring, Dirichlet 0.01.
# Settings and figures are those of Ghaderyan and Werner 2026 (arXiv 2611.16871). Accuracy of the
# workers' own models there, in the order below: 57.8, 69.1, 69.1, 77.1.
# 12 runs of 200 epochs, for a GPU: set sim.device=cuda. The first run downloads the images.
name: vgg11_ring32-0.01
workers: 32
steps: 9800
task:
  name: images
  data: cifar10
  batch_size: 32
  augment: true
  model: {name: vgg11}
  partition: {kind: dirichlet, alpha: 0.01}
optimizer: {name: sgd, lr: 0.1}
lr_schedule: {name: step, milestones: [4900, 7350], gamma: 0.1}
algorithm: {name: gossip_sgd}
topology: {name: ring}
network: {compute_ms: 1}
record: {every: 98, evaluate_every: 980}
compare:
  methods:
    qg_dsgdm: {algorithm: {name: qg_dsgdm}}
    qg_gutm: {algorithm: {name: qg_gutm, mu: 0.08}}
    dpa_1g:
      algorithm: {name: dpa_1g, steps: 9800, b_steps: 2940, beta: 0.95, mu: 0.15}
      optimizer.lr: 5.0
      lr_schedule: {name: constant, factor: 1.0, warmup: 4900}
    dpa:
      algorithm: {name: dpa, steps: 9800, b_steps: 2940, beta: 0.95, mu: 0.15}
      optimizer.lr: 5.0
      lr_schedule: {name: constant, factor: 1.0, warmup: 4900}
  seeds: 3
