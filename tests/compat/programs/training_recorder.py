"""Records the ids that a model sees. `test_pytorch.py` adds an import of this module to each recipe of the guide.

Each rank appends one line of JSON for each batch to `train-RANK.log` or `validation-RANK.log` in `RECORDER_DIR`. The
model fails once after each number of training steps in `RECORDER_FAILURES`.
"""

import json
import logging
import os
from pathlib import Path

import torch

import rayqueue

DIRECTORY = Path(os.environ["RECORDER_DIR"])
FAILURES = json.loads(os.environ["RECORDER_FAILURES"])
MAX_IDS = 2048


class PlannedError(Exception):
    pass


def rank():
    return torch.distributed.get_rank() if torch.distributed.is_initialized() else 0


def fail_if_planned(steps):
    marker = DIRECTORY / f"failed-{rank()}-{steps}"
    if steps in FAILURES and not marker.exists():
        marker.touch()
        if torch.distributed.is_initialized():
            torch.distributed.barrier()  # Rank 0 may still be saving its checkpoint.
        raise PlannedError


def record(module, inputs):
    if isinstance(module, torch.nn.Linear) and module.in_features == 4:
        ids = (inputs[0][:, 0] * MAX_IDS).long()
    elif isinstance(module, torch.nn.Embedding) and module.num_embeddings == MAX_IDS:
        ids = inputs[0][:, 0]
    else:
        return
    path = DIRECTORY / f"{'train' if module.training else 'validation'}-{rank()}.log"
    with path.open("a") as file:
        if module.training:
            fail_if_planned(len(path.read_text().splitlines()))
        print(ids.tolist(), file=file)


def topic_range_that_differs_among_ranks(topic, resolve=rayqueue.topic_range):
    """Makes a recipe fail unless it uses the range of rank 0."""
    return resolve(topic) if rank() == 0 else resolve(topic).part([])


torch.nn.modules.module.register_module_forward_pre_hook(record)
rayqueue.topic_range = topic_range_that_differs_among_ranks
handler = logging.FileHandler(DIRECTORY / "warnings.log")
handler.setLevel(logging.WARNING)
logging.getLogger("rayqueue.data").addHandler(handler)
