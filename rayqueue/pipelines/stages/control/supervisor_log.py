"""The log file in which the supervisors of a stage record their decisions.

Ray prints an actor's standard error in the driver, and a healthy stage prints nothing there. The decisions therefore go
to a file in Ray's log directory, as those of Ray Serve's controller do.
"""

from __future__ import annotations

import logging
import re
from io import TextIOWrapper
from logging.handlers import RotatingFileHandler

from rayqueue.common.ray import private
from rayqueue.common.util.file_modes import open_private
from rayqueue.common.util.log_text import LogFormatter
from rayqueue.pipelines.stages.spec import StageSpec

log = logging.getLogger("rayqueue.stage")

MAX_FILE_BYTES = 10 << 20


class _PrivateFileHandler(RotatingFileHandler):
    """Keeps the log from other users, because the error of a stage can quote a record."""

    def _open(self) -> TextIOWrapper:
        return open(self.baseFilename, "a", encoding=self.encoding, opener=open_private)


def open_supervisor_log(spec: StageSpec) -> None:
    """Sends this process's log of the stage to its file. Warnings and errors also go to standard error."""
    directory = private.log_directory()
    if directory is None:
        return
    name = re.sub(r"[^A-Za-z0-9._-]", "_", spec.label)[:200]
    try:
        file = _PrivateFileHandler(directory / f"rayqueue-stage-{name}.log", "a", MAX_FILE_BYTES, 1, "utf-8")
    except OSError as error:
        log.warning("The stage %r runs without a log of its decisions: %s", spec.label, error)
        return
    # The old and the new supervisor append to the same file during a rollout.
    file.setFormatter(LogFormatter(f"%(asctime)s %(levelname)s [{spec.deployment_id[:8]}] %(message)s"))
    standard_error = logging.StreamHandler()
    standard_error.setLevel(logging.WARNING)
    log.addHandler(file)
    log.addHandler(standard_error)
    log.setLevel(logging.INFO)
    log.propagate = False
