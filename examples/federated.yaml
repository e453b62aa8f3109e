# FedAvg against Gossip-PGA, on the four clients of federated.py. FedAvg samples three clients
# for each round, and weights them by their number of samples.
workers: 4
epochs: 30
task: {name: "federated:clients"}
optimizer: {name: sgd, lr: 0.3}
lr_schedule: {name: plateau, factor: 0.5, patience: 2}
record: {every: 1, evaluate_every: epoch, metric_for_best_model: auc, greater_is_better: true}
network: {compute_ms: 5, latency_ms: 20, bandwidth_gbps: 0.1}
compare:
  seeds: 3
  methods:
    fedavg:
      algorithm: {name: local_sgd, local_epochs: 1}
      weighting: samples
      participation: 0.75
    gossip_pga:
      algorithm: {name: gossip_pga, period: epoch}
      topology: ring
