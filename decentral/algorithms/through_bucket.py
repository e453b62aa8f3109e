"""The form of a method whose workers exchange only through a bucket."""

from torch import Tensor

from decentral.algorithms import Algorithm, Averaging
from decentral.training.asynchronous import AsynchronousRule, OwnModel


class Alone(AsynchronousRule):
    """A step rule that takes only local steps and never communicates.

    It wraps the algorithm `method`, whose outer steps the sites take separately, through a bucket.
    """

    exchanges = 0.0

    def __init__(self, method: Algorithm):
        self.method = method

    def adapt(self, own: OwnModel, gradient: Tensor, time: float) -> None:
        own.descend(gradient)


def through_bucket(method: Algorithm) -> Algorithm:
    """Wrap `method` as an asynchronous algorithm whose workers exchange only through a bucket."""
    return Algorithm(Alone(method), Averaging.NOBODY, name=method.name)
