# A thousand workers learn digits with Gossip-PGA, in one process. Each has only one or two images,
# so it learns nearly everything from its neighbours.
# Expect: an accuracy above 0.9 in a few seconds.
name: thousand-digits
workers: 1000
steps: 200
engine: sim
task: {name: digits, batch_size: 1, model: {name: mlp, hidden: [32]}}
optimizer: {name: sgd, lr: 0.3}
algorithm: {name: gossip_pga, period: 10}
topology: {name: one_peer_exponential}
network: {latency_ms: 0.1, bandwidth_gbps: 10, compute_ms: 1}
record: {every: 10, evaluate_every: 50}
