# The transient stages of Gossip-PGA's paper (Chen et al. 2021, arXiv 2105.09080) if all workers
# have data of one law. The true weights have the length 1. These are the other changes from
# logistic.yaml, so that a few seeds resolve the stages in minutes:
# - 40 features instead of 10, so that the distance varies less between seeds.
# - 2,000 samples for each worker instead of 8,000.
# - A first rate of 0.05, halved every 768 steps, instead of 0.2 and 1,000.
#   decentral compare paper/transient_iid
# Expect: a stage of about 1,300 steps for Gossip-PGA, and at least 1,700 for Gossip SGD. Local SGD
# is still behind at the end. 40 runs, which take six minutes of CPU time and share your cores.
name: paper-transient-iid
workers: 50
steps: 3840
task:
  name: logistic
  iid: true
  normalize: true
  dim: 40
  samples_per_worker: 2000
  batch_size: 8
  sampling: replacement
optimizer: {name: sgd, lr: 0.05}
lr_schedule: {name: every, step_size: 768, gamma: 0.5}
algorithm: {name: parallel_sgd}
topology: ring
network: {latency_ms: 0.1, bandwidth_gbps: 10, compute_ms: 1}
record: {every: 64, evaluate_every: 64, batch_size: 10000}
compare:
  methods:
    Parallel-SGD: {}
    Gossip-PGA: {algorithm: {name: gossip_pga, period: 16}}
    Local-SGD: {algorithm: {name: local_sgd, period: 16}}
    Gossip-SGD: {algorithm: {name: gossip_sgd}}
  seeds: [30, 31, 32, 33, 34, 35, 36, 37, 38, 39]  # the setting was chosen with other seeds
  baseline: Parallel-SGD
