"""`decentral profile`: measure an unchanged DDP script, and suggest how it can train faster.

`script.py` runs the script. `hooks.py` detects its steps, and `timing.py` times them with and
without DDP between the machines. `link.py` measures the network, `codec.py` times the quantization
of gradients, and `files.py` tracks the files that the script writes. `verdict.py` chooses a method
with the estimates of `plan`. `loops.py` handles the kinds of training loops, and `show.py` formats
the output.
"""
