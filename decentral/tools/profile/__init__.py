"""`decentral profile`: measure an unchanged DDP script, and say how it can train faster.

`script.py` runs the script. `hooks.py` notices its steps, and `timing.py` times them with and
without DDP between the machines. `link.py` measures the network, `codec.py` the time to quantize
gradients, and `files.py` notices what the script writes. `verdict.py` decides from the
measurements, with the advice of `plan`. `loops.py` knows the kinds of training loops, and `show.py`
has the text.
"""
