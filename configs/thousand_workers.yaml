# A thousand workers on a one-peer exponential graph, in one process: the paper's logistic problem
# with an eighth of its samples, Gossip-PGA with H = 10.
# Expect: 1000 workers x 500 steps in a few seconds of training, and 10 to 15 seconds in all.
name: thousand-workers
seed: 0
workers: 1000
steps: 500
engine: sim
task: {name: logistic, batch_size: 32, samples_per_worker: 1000, sampling: replacement}
optimizer: {name: sgd, lr: 0.2}
algorithm: {name: gossip_pga, period: 10}
topology: {name: one_peer_exponential}
network: {latency_ms: 0.1, bandwidth_gbps: 10, compute_ms: 1}
record: {every: 10}
