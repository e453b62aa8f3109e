"""LSTM, GRU and RNN layers of stacked workers. vmap has no rule for torch's own."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import batched
from typing import Any

import torch
from torch import Tensor, nn

from decentral.engines.simulator.fast.worker_axis import with_worker_axis

type State = tuple[Tensor, ...]  # h, and for an LSTM also c
# The next state from the input's share of the gates, the state, the transposed W_hh, and b_hh.
type Cell = Callable[[Tensor, State, Tensor, Tensor], State]


def _lstm(x: Tensor, state: State, weight: Tensor, bias: Tensor) -> State:
    h, c = state
    i, f, g, o = torch.baddbmm(x, h, weight).chunk(4, -1)
    c = torch.addcmul(f.sigmoid() * c, i.sigmoid(), g.tanh())
    return o.sigmoid() * c.tanh(), c


def _gru(x: Tensor, state: State, weight: Tensor, bias: Tensor) -> State:
    (h,) = state
    sizes = [2 * h.shape[-1], h.shape[-1]]
    x_gates, x_new = x.split(sizes, -1)
    h_gates, h_new = torch.baddbmm(bias, h, weight).split(sizes, -1)
    reset, update = (x_gates + h_gates).sigmoid().chunk(2, -1)
    new = torch.addcmul(x_new, reset, h_new).tanh()
    return (torch.addcmul(new, update, h - new),)


def _elman(
    activation: Callable[[Tensor], Tensor], x: Tensor, state: State, weight: Tensor, bias: Tensor
) -> State:
    return (activation(torch.baddbmm(x, state[0], weight)),)


CELLS: dict[Callable[..., Any], Cell] = {
    torch.lstm: _lstm,
    torch.gru: _gru,
    torch.rnn_tanh: partial(_elman, torch.tanh),
    torch.rnn_relu: partial(_elman, torch.relu),
}


# Above this number of hidden units, a CPU is faster with one worker at a time.
MAX_HIDDEN = dict.fromkeys(CELLS, 128) | {torch.lstm: 64}


def min_workers(model: nn.Module) -> int:
    """Return the fewest workers in a pass for which stacking a recurrent `model` is faster.

    An LSTM needs more, because torch has a fused kernel for it, except in float64.
    """
    lstms = [layer for layer in model.modules() if isinstance(layer, nn.LSTM)]
    return 8 if any(p.dtype != torch.float64 for each in lstms for p in each.parameters()) else 2


def is_stackable(func: Callable[..., Any], x: Tensor, initial: Any, *others: Any) -> bool:
    """Return whether `recurrent` supports this call of a function of `CELLS`, and is faster."""
    if not x.is_cpu or x.dim() != 3:  # a PackedSequence has two axes
        return False
    sizes = {each.shape[-1] for each in ([initial] if isinstance(initial, Tensor) else initial)}
    return len(sizes) == 1 and max(sizes) <= MAX_HIDDEN[func]  # a projection makes h smaller


def recurrent(
    cell: Cell,
    x: Tensor,
    initial: Tensor | Sequence[Tensor],
    weights: Sequence[Tensor],
    has_biases: bool,
    layers: int,
    dropout: float,
    is_training: bool,
    is_bidirectional: bool,
    is_batch_first: bool,
) -> tuple[Tensor, ...]:
    """Compute a function of `CELLS` within vmap. It has the arguments after `cell`."""
    x = x.transpose(0, 1) if is_batch_first else x
    states = zip(*([initial] if isinstance(initial, Tensor) else initial), strict=True)
    of_directions = batched(weights, 4 if has_biases else 2, strict=True)
    final = []
    for layer in range(layers):
        if layer:
            x = nn.functional.dropout(x, dropout, is_training)
        outputs = []
        for is_reverse in [False, True][: 1 + is_bidirectional]:
            own = next(of_directions)
            biases = () if has_biases else [x.new_zeros(len(own[0]))] * 2
            scan = partial(_scan, cell, is_reverse)
            output, *state = with_worker_axis(scan, x, *own, *biases, *next(states))
            outputs.append(output)
            final.append(state)
        x = torch.cat(outputs, -1)
    return x.transpose(0, 1) if is_batch_first else x, *map(torch.stack, zip(*final, strict=True))


def _scan(
    cell: Cell,
    is_reverse: bool,
    x: Tensor,
    w_ih: Tensor,
    w_hh: Tensor,
    b_ih: Tensor,
    b_hh: Tensor,
    *state: Tensor,
) -> list[Tensor]:
    """Run one direction of a layer over `x`, [workers, time, batch, features].

    Returns the outputs and the final state.
    """
    b_ih, b_hh = b_ih.unsqueeze(1), b_hh.unsqueeze(1)
    # Only a GRU multiplies b_hh by a gate.
    inputs = torch.baddbmm(b_ih if cell is _gru else b_ih + b_hh, x.flatten(1, 2), w_ih.mT)
    order = slice(None, None, -1 if is_reverse else 1)
    w_hh = w_hh.mT
    outputs = []
    for of_input in inputs.unflatten(1, x.shape[1:3]).unbind(1)[order]:
        state = cell(of_input, state, w_hh, b_hh)
        outputs.append(state[0])
    return [torch.stack(outputs[order], 1), *state]
