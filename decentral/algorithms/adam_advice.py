"""Warns of settings of Adam that suit DDP, but cost loss if each worker takes its own steps.

A worker sees a rare token once in many steps. With a low beta2, Adam probably damps that one large
gradient, and magnifies the many small gradients of the opposite sign in between.
benchmarks/methods/ddp_recipe.py measures the cost. `run` and `wrap` both give this warning.
"""

from collections.abc import Callable

from torch import Tensor, nn

from decentral.algorithms import has_ddp_recipe
from decentral.algorithms.algorithm import Algorithm

MIN_BETA2 = 0.99
MIN_VOCABULARY = 4096  # models of characters have no rare tokens


def short_second_moment(
    algorithm: Algorithm, workers: int, model: nn.Module, beta2_of: Callable[[Tensor], float | None]
) -> str | None:
    """Return a warning if workers train a large embedding locally with a low beta2, or None.

    Methods with an outer optimizer are unmeasured, and get no warning. `beta2_of` returns beta2 for
    a parameter that Adam or AdamW trains, and otherwise None.
    """
    if workers < 2 or not algorithm.rule.plain_average or algorithm.outer is not None:
        return None
    if algorithm.ddp_warmup is not None:  # the recipe raises beta2
        return None
    remedy = "set ddp_recipe to true" if has_ddp_recipe(algorithm.name) else "use beta2=0.999"
    for layer in (each for each in model.modules() if isinstance(each, nn.Embedding)):
        if layer.num_embeddings < MIN_VOCABULARY or not layer.weight.requires_grad:
            continue
        beta2 = beta2_of(layer.weight)
        if beta2 is not None and beta2 < MIN_BETA2:
            return (
                f"with beta2={beta2:.4g} in Adam, {algorithm.name} learns rare tokens worse than"
                f" DDP does, because each worker seldom sees them; {remedy}. See docs/slow_links.md"
            )
    return None
