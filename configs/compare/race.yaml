# A race in equal simulated time, without a download. Eight workers learn digits, on links where
# sending the model takes as long as 10 steps of computing.
#   decentral compare compare/race
# Expect: about two minutes on two cores. Gossip-PGA and Local SGD are close, and worth about 4
# machines; 2-bit DDP is worth 3. Their lead depends on the optimizer: try optimizer.momentum=0.
name: race
workers: 8
task: {name: digits, batch_size: 1, model: {name: mlp, hidden: [64]}, validation: 0.15}
optimizer: {name: sgd, lr: 0.1, momentum: 0.9}
lr_schedule: {name: linear_to_zero}
network: {compute_ms: 10, codec_ms: 1, latency_ms: 1, bandwidth_gbps: 0.0015}
record: {every: 50, evaluate_every: 50}
compare:
  budget: {seconds: 4}
  one_machine: [1, 2, 5]
  methods:
    DDP: {algorithm: {name: parallel_sgd}, network.overlap: true}
    DDP-2-bits: {algorithm: {name: parallel_sgd, bits: 2}, network.overlap: true}
    Local-SGD-2-bits-overlapped:
      algorithm: {name: local_sgd, period: 2, bits: 2, overlap: true}
    Gossip-PGA-2-bits-overlapped:
      algorithm: {name: gossip_pga, period: 8, bits: 2, overlap: true}
      topology: one_peer_exponential
  grid:
    optimizer.lr: [0.005, 0.015, 0.045, 0.135, 0.4, 1.2]
  pick: {keys: [optimizer.lr]}
  seeds: 3
