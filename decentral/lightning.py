"""The callback for Lightning's Trainer. It is implemented in wrapper/lightning/."""

from decentral.compat.import_paths import moved_names
from decentral.wrapper.lightning import Average

__all__ = ["Average"]

# Earlier releases documented `decentral.lightning.callback`, and only a package can have modules.
__path__: list[str] = []
__getattr__ = moved_names(__name__)
