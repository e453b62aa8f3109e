# The logistic regression of Gossip-PGA (Chen et al. 2021, arXiv 2105.09080): how long each method
# is behind parallel SGD, with 20, 50 and 100 workers, data of one law (iid) or of each worker's own,
# H = 16, learning rate 0.2 halved every 1000 steps. The sweep has one seed.
# Expect: one seed resolves no transient stage and no winner; transient.yaml beside this file does.
# With iid data, parallel SGD ends with the smallest gap. 36 runs, seven minutes on one core.
name: paper-logistic
workers: 50
steps: 10000
task: {name: logistic, batch_size: 8, sampling: replacement}
optimizer: {name: sgd, lr: 0.2}
lr_schedule: {name: every, step_size: 1000, gamma: 0.5}
algorithm: {name: parallel_sgd}
network: {latency_ms: 0.1, bandwidth_gbps: 10, compute_ms: 1}
record: {every: 50, evaluate_every: 1000}
compare:
  grid:
    workers: [20, 50, 100]
    task.iid: [true, false]
  methods:
    parallel: {}
    pga-exponential:
      {algorithm: {name: gossip_pga, period: 16}, topology: {name: exponential}}
    pga-grid: {algorithm: {name: gossip_pga, period: 16}, topology: {name: grid}}
    pga-ring: {algorithm: {name: gossip_pga, period: 16}, topology: {name: ring}}
    local: {algorithm: {name: local_sgd, period: 16}}
    gossip-ring: {algorithm: {name: gossip_sgd}, topology: {name: ring}}
  baseline: parallel
