# Gossip-PGA's table of deep learning (see deep_digits.yaml beside this file) on a text: a GPT of
# 106,000 parameters learns to predict the next character, 8 workers, one-peer exponential graph,
# H = 6, AdamW, the paper's ratio of communication to computing. The text is this repository's
# LICENSE; set task.file to a longer one, such as tinyshakespeare (1.1 MB).
# Expect, on tinyshakespeare: parallel 2.31 nats, the others 2.45 to 2.48, simulated time as in the
# paper. 5 runs of 300 steps, two minutes on two cores.
name: paper-deep-text
workers: 8
steps: 300
task:
  name: text
  file: ../../LICENSE
  context: 32
  batch_size: 4
  test_fraction: 0.02
  model: {name: gpt, width: 64, layers: 2, heads: 4}
optimizer: {name: adamw, lr: 0.003}
lr_schedule: {name: linear_to_zero, warmup: 20}
algorithm: {name: parallel_sgd}
# For 106,304 parameters, as a vocabulary of 65 makes: see deep_digits.yaml.
network: {latency_ms: 1.2653, bandwidth_gbps: 0.02287111, all_reduce_gbps: 0.0216105, compute_ms: 146}
record: {every: 10, evaluate_every: 50}
compare:
  methods:
    parallel: {}
    local: {algorithm: {name: local_sgd, period: 6}}
    gossip: {algorithm: {name: gossip_sgd}, topology: {name: one_peer_exponential}}
    pga: {algorithm: {name: gossip_pga, period: 6}, topology: {name: one_peer_exponential}}
    aga:
      algorithm: {name: gossip_aga, initial_period: 6, warmup: 30}
      topology: {name: one_peer_exponential}
  seeds: 1
  baseline: parallel
