"""decentral in the Trainer of Lightning:

    trainer = Trainer(strategy="ddp", callbacks=[Average("diloco", period=100)])
    trainer.fit(model, loader)

Each process is a worker, unless `mesh` or `over` joins several. `callback.py` has the callback,
`checkpoints.py` saves the workers beside the trainer's file, `position.py` resumes in the middle of
an epoch, and `checks.py` refuses what would train wrongly.
"""

from decentral.lightning.callback import Average

__all__ = ["Average"]
