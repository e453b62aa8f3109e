# How close to the optimum do quantized gradients get? Logistic regression with exact gradients on 16
# workers with different data, as in configs/compare/breast_cancer.yaml, but with a decaying learning
# rate. Each method has its best rate, found in steps of a factor of 2.
#   decentral compare benchmarks/methods/quantized/table.yaml
# Expect: 15 runs; a few minutes on one core. The gap ends at 7e-12 with exact gradients, and at
# 4e-8, 4e-6, 5e-5 and 2e-4 with 8, 4, 2 and 1 bits.
name: quantized-table
workers: 16
steps: 1000
dtype: float64
task:
  name: table
  sklearn: breast_cancer
  rows: 560  # 35 for each worker
  batch_size: 35
  standardize: true
  l2: 0.001
  partition: {kind: dirichlet, alpha: 0.3}
optimizer: {name: sgd, lr: 16.0}
lr_schedule: {name: linear_to_zero, warmup: 100}
algorithm: {name: parallel_sgd}
network: {compute_ms: 1}
record: {every: 20, evaluate_every: 20}
compare:
  methods:
    DDP: {}
    8-bits: {algorithm.bits: 8}
    4-bits: {algorithm.bits: 4, optimizer.lr: 8.0}
    2-bits: {algorithm.bits: 2, optimizer.lr: 8.0}
    1-bit: {algorithm.bits: 1}
  seeds: 3
  baseline: DDP
