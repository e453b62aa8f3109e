# The main claim of Gossip-PGA (Chen et al. 2021, arXiv 2105.09080): periodic global averages shorten
# the transient stage of gossip, and it is shorter than that of Local SGD. The task is the paper's
# logistic regression on a ring, with non-iid data and H = 16, changed so that a few seeds resolve
# the stages. These are the changes from logistic.yaml, the original:
# - 100 features instead of 10, so that the distance varies less between seeds.
# - 125 samples for each worker and batches of 16, instead of 8,000 and 8, so that the workers'
#   differences matter more than gradient noise.
# - A first rate of 0.07, halved every 360 steps, instead of 0.2 and 1,000, so that the mean gap falls
#   from the start. At 0.2, noise would first make all methods worse than the untrained model.
#   decentral compare paper/transient
# Expect: stages of about 430 steps for Gossip-PGA and at least twice that for Local SGD. Gossip SGD
# is still behind at the end. 80 runs, four minutes on two cores.
name: paper-transient
workers: 40
steps: 2880
task: {name: logistic, dim: 100, samples_per_worker: 125, batch_size: 16, sampling: replacement}
optimizer: {name: sgd, lr: 0.07}
lr_schedule: {name: every, step_size: 360, gamma: 0.5}
algorithm: {name: parallel_sgd}
topology: ring
network: {latency_ms: 0.1, bandwidth_gbps: 10, compute_ms: 1}
record: {every: 48, evaluate_every: 48, worker_test_samples: 7500, batch_size: 7500}
compare:
  grid:
    workers: [40, 60]
  methods:
    Parallel-SGD: {}
    Gossip-PGA: {algorithm: {name: gossip_pga, period: 16}}
    Local-SGD: {algorithm: {name: local_sgd, period: 16}}
    Gossip-SGD: {algorithm: {name: gossip_sgd}}
  seeds: [30, 31, 32, 33, 34, 35, 36, 37, 38, 39]  # the setting was chosen with other seeds
  baseline: Parallel-SGD
