"""Lets a trial run a backward pass without holding the gradient of the whole model."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager

from torch import Tensor

from decentral.training.model.module_copies import hooks_of


@contextmanager
def freeing_gradients(
    parameters: Iterable[Tensor], observe: Callable[[Tensor, Tensor], None] | None = None
) -> Iterator[None]:
    """Free each gradient of `parameters` as soon as a backward pass in the context has computed it.

    A user's hook on a parameter may read the gradients of other parameters. If there is such a
    hook, the gradients are only freed at the end of the context.

    Args:
        parameters: The parameters. Frozen ones are ignored.
        observe: Called with a parameter and its gradient, before that is freed.
    """
    trained = [parameter for parameter in parameters if parameter.requires_grad]

    def free(parameter: Tensor) -> None:
        if observe is not None and parameter.grad is not None:
            observe(parameter, parameter.grad)
        parameter.grad = None

    with ExitStack() as hooks:
        if not any(any(hooks_of(parameter)) for parameter in trained):
            for parameter in trained:
                hooks.callback(parameter.register_post_accumulate_grad_hook(free).remove)
        yield
    for parameter in trained:
        free(parameter)
