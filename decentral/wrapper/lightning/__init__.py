"""Integration with Lightning's Trainer.

    trainer = Trainer(strategy="ddp", callbacks=[Average("diloco", period=100)])
    trainer.fit(model, loader)

Each process is a worker, unless `mesh` or `over` groups several. `callback.py` has the callback,
`checkpoints.py` saves the workers' states next to the trainer's file, `position.py` resumes in the
middle of an epoch, and `checks.py` rejects settings that would train incorrectly.
"""

from decentral.wrapper.lightning.callback import Average

__all__ = ["Average"]
