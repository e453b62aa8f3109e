"""What a researcher would write by hand for how_fast.py: workers on a ring, in one jitted function.

    python with_jax.py WORKERS STEPS

For each line of its input, it takes so many steps and prints a line. The model, the batch size and
the optimizer are those of the other systems. The samples are random: their values do not change the
speed.
"""

import sys

import jax
import jax.numpy as jnp
import numpy as np

INPUTS, HIDDEN, CLASSES, SAMPLES, BATCH = 64, 256, 10, 1437, 32
LR, MOMENTUM = 0.05, 0.9

workers, steps = map(int, sys.argv[1:])
draws = np.random.default_rng(0)
x = jnp.asarray(draws.standard_normal((SAMPLES, INPUTS), np.float32))
y = jnp.asarray(draws.integers(0, CLASSES, SAMPLES))


def loss(model, samples):
    first, bias, second, last_bias = model
    scores = jax.nn.relu(x[samples] @ first + bias) @ second + last_bias
    return -jnp.take_along_axis(jax.nn.log_softmax(scores), y[samples][:, None], 1).mean()


def step(state, samples):
    models, momenta = state
    losses, gradients = jax.vmap(jax.value_and_grad(loss))(models, samples)
    momenta = jax.tree.map(lambda m, g: MOMENTUM * m + g, momenta, gradients)
    models = jax.tree.map(lambda w, m: w - LR * m, models, momenta)
    mixed = jax.tree.map(lambda w: (w + jnp.roll(w, 1, 0) + jnp.roll(w, -1, 0)) / 3, models)
    return (mixed, momenta), losses.mean()


def weights(*shape):
    return jnp.asarray(draws.standard_normal((workers, *shape), np.float32) * 0.1)


def train(state):
    samples = draws.integers(0, SAMPLES, (steps, workers, BATCH))
    state, losses = run(state, samples)
    losses.block_until_ready()
    return state


run = jax.jit(lambda state, samples: jax.lax.scan(step, state, samples), donate_argnums=0)
models = weights(INPUTS, HIDDEN), weights(HIDDEN), weights(HIDDEN, CLASSES), weights(CLASSES)
state = models, jax.tree.map(jnp.zeros_like, models)
for _ in sys.stdin:
    state = train(state)
    print(flush=True)
