"""Trains the guide's Lightning module with a validation loader, and resumes after each planned failure.

The arguments are the options of the `Trainer` and those of its `ModelCheckpoint`, as JSON.
"""

import contextlib
import json
import sys

import lightning
from lightning.pytorch.callbacks import ModelCheckpoint
from model import OPTIONS
from training_recorder import PlannedError
from with_lightning import Regression

import rayqueue


class ValidatedRegression(Regression):
    def val_dataloader(self):
        samples = self.trainer.strategy.broadcast(rayqueue.topic_range("samples"))
        return rayqueue.train_iterator(samples, **OPTIONS | {"shuffle": False})

    def validation_step(self, batch):
        self.model(batch)


trainer_options, checkpoint_options = map(json.loads, sys.argv[1:])
while True:
    checkpoints = ModelCheckpoint("checkpoints", save_last=True, **checkpoint_options)
    trainer = lightning.Trainer(max_epochs=3, callbacks=[checkpoints], enable_progress_bar=False, **trainer_options)
    with contextlib.suppress(PlannedError):
        trainer.fit(ValidatedRegression(), ckpt_path="last")
        break
