# How much of DDP's gain over one machine do quantized gradients and DiLoCo keep? Two workers train a
# small CNN on CIFAR-10. All methods take the same steps, each with its best learning rate, found in
# steps of a factor of 2. The first run downloads the images.
#   decentral compare compare/quantized
# Expect: 21 runs; ten minutes on one core. DDP, two bits and DiLoCo are worth about 1.7 machines,
# and one bit 1.4: see benchmarks/methods/README.md.
#
# With 8 workers whose data differ:
#   decentral compare compare/quantized workers=8 steps=600 lr_schedule.warmup=60 \
#     'task.partition={kind: dirichlet, alpha: 0.1}' optimizer.lr=0.016 \
#     compare.methods.DDP.optimizer.lr=0.032 compare.methods.DiLoCo=null compare.one_machine=false
# With the same time instead of the same steps, on a link of 100 Mbit/s:
#   decentral compare compare/quantized compare.budget.seconds=15 network.bandwidth_gbps=0.1
name: compare-quantized
workers: 2
steps: 1500
task:
  name: images
  data: cifar10
  model: {name: cnn, channels: [16, 32]}
  batch_size: 4
optimizer: {name: sgd, lr: 0.004, momentum: 0.9}
lr_schedule: {name: linear_to_zero, warmup: 150}
algorithm: {name: parallel_sgd}
network: {compute_ms: 10}
record: {every: 50, evaluate_every: 750, train_samples: 1000}
compare:
  methods:
    DDP: {optimizer.lr: 0.008}
    2-bits: {algorithm.bits: 2, optimizer.lr: 0.008}
    1-bit: {algorithm.bits: 1}
    DiLoCo: {algorithm: {name: diloco, period: 30, lr: 0.7, momentum: 0.5}}
  one_machine: [1, 1.5, 2.25]
  seeds: 3
  baseline: DDP
