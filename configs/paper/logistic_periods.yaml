# How the time behind parallel SGD grows with the period H: the logistic regression of Gossip-PGA
# (see logistic.yaml beside this file), 20 workers, H = 4, 8, 16 and 32.
# Expect: one seed resolves no transient stage, so raise compare.seeds. Each seed has 18 runs, which
# take three minutes on one core.
name: paper-logistic-periods
workers: 20
steps: 10000
task: {name: logistic, batch_size: 8, sampling: replacement}
optimizer: {name: sgd, lr: 0.2}
lr_schedule: {name: every, step_size: 1000, gamma: 0.5}
algorithm: {name: parallel_sgd}
network: {latency_ms: 0.1, bandwidth_gbps: 10, compute_ms: 1}
record: {every: 50, evaluate_every: 1000}
compare:
  grid:
    algorithm.period: [4, 8, 16, 32]
    task.iid: [true, false]
  methods:
    parallel: {algorithm: {name: parallel_sgd}}
    pga-ring: {algorithm.name: gossip_pga, topology.name: ring}
    local: {algorithm.name: local_sgd}
  baseline: parallel
