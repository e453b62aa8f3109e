# How much of DDP's gain over one machine do quantized gradients and DiLoCo keep? Two workers train a
# small GPT on the characters of a text. All methods take the same steps, each with its best learning
# rate, found in steps of a factor of 2. Run it from the root of the repository:
#   decentral compare benchmarks/methods/quantized/gpt.yaml task.file=novels.txt
# Expect: 27 runs; ten minutes on one core. See ../README.md for the text and the results.
#
# Short, with a larger batch:
#   decentral compare benchmarks/methods/quantized/gpt.yaml steps=300 lr_schedule.warmup=30 \
#     task.batch_size=8 compare.methods.8-bits=null compare.methods.4-bits=null \
#     compare.methods.DDP.optimizer.lr=0.016 compare.methods.2-bits.optimizer.lr=0.016 \
#     compare.methods.1-bit.optimizer.lr=0.016
# With 8 workers, and also DiLoCo with two bits:
#   decentral compare benchmarks/methods/quantized/gpt.yaml workers=8 steps=600 lr_schedule.warmup=60 \
#     'compare.one_machine=[1, 2, 4, 8]' compare.methods.DDP.optimizer.lr=0.016 \
#     compare.methods.8-bits.optimizer.lr=0.016 compare.methods.4-bits.optimizer.lr=0.016 \
#     compare.methods.2-bits.optimizer.lr=0.016 compare.methods.1-bit.optimizer.lr=0.016 \
#     compare.methods.DiLoCo.algorithm.momentum=0.7 \
#     'compare.methods.DiLoCo-2-bits={algorithm: {name: streaming_diloco, period: 30}}' \
#     compare.methods.DiLoCo-2-bits.algorithm.fragments=1 \
#     compare.methods.DiLoCo-2-bits.algorithm.delay=0 compare.methods.DiLoCo-2-bits.algorithm.keep=0 \
#     'compare.methods.DiLoCo-2-bits.algorithm.wire={name: rotated, bits: 2}' \
#     'compare.methods.DiLoCo-2-bits.algorithm.outer={name: diloco, lr: 0.7, momentum: 0.7}'
#
# One machine has `optimizer.lr` at every length. At 600, 1,800 and 2,400 steps, half that rate is
# better, and the README's worths use those runs. So the first and the third sweep report other
# worths for the same losses. This adds the runs with half the rate:
#   decentral compare benchmarks/methods/quantized/gpt.yaml optimizer.lr=0.004 \
#     'compare.one_machine=[0.5, 1.5, 2]' compare.methods=null compare.baseline=null
name: quantized-gpt
workers: 2
steps: 1200
task: {name: "benchmarks.methods.quantized.tasks:characters", file: novels.txt, batch_size: 2}
optimizer: {name: adamw, lr: 0.008}
lr_schedule: {name: linear_to_zero, warmup: 120}
algorithm: {name: parallel_sgd}
network: {compute_ms: 10}
record: {every: 50, evaluate_every: 300, train_samples: 512}
compare:
  methods:
    DDP: {}
    8-bits: {algorithm.bits: 8}
    4-bits: {algorithm.bits: 4}
    2-bits: {algorithm.bits: 2}
    1-bit: {algorithm.bits: 1}
    DiLoCo: {algorithm: {name: diloco, period: 30, lr: 0.7, momentum: 0.5}}
  one_machine: [1, 1.5, 2.25]
  seeds: 3
  baseline: DDP
