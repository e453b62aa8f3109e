"""The walk over a user's objects accepts any object."""

from torch.utils.data import Dataset

from decentral.inspection.object_walk import walk


def test_a_class_with_a_type_parameter_is_walked():
    class Transformed[T](Dataset[T]):
        def __init__(self, samples: list[T]):
            self.samples = samples

    data = Transformed([])
    parts = [*walk([data, *Transformed.__type_params__])]
    assert any(part is data.samples for part in parts)
