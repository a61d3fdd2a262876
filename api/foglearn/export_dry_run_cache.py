"""Remembers which Learners have passed the dry run of their export to ONNX.

Before a simulated job trains, its model is exported once as a test, so that mistakes show early. Repeated simulations
of the same code can skip that dry run.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import msgspec
from blake3 import blake3
from msgspec import UNSET

from fog_common.compat.version import VERSION
from fog_common.errors import ConfigError
from fog_learning.job.sections import JobFile
from fog_learning.training.process.export_dry_run import is_enabled
from fog_sim.runs.store import cache_folder
from foglearn.projects import project_files


class ExportDryRunCache:
    """The cache entry of one job's Learner.

    It is an empty marker file, named by a hash of the foglearn version, the interpreter that runs the Learner
    (FOGLEARN_PYTHON), the job's `learner` section and the files of its project, the folder with the Learner's code.
    There is no entry if the dry run is turned off with FOGLEARN_TRY_EXPORT=0 (see `is_enabled`).
    """

    def __init__(self, job: JobFile) -> None:
        self._marker: Path | None = None
        if job.learner is not UNSET and job.learner.project and is_enabled():
            # `project_files` refuses a folder that is too large to send to real nodes, but that can still be simulated.
            with contextlib.suppress(ConfigError):
                cache_key = [
                    VERSION,
                    os.environ.get("FOGLEARN_PYTHON"),
                    job.learner,
                    project_files(Path(job.learner.project)),
                ]
                digest = blake3(msgspec.msgpack.encode(cache_key, order="sorted")).hexdigest()
                self._marker = cache_folder("export-trials") / digest

    def has_passed(self) -> bool:
        """Return whether the dry run of an earlier simulation found no problem."""
        return self._marker is not None and os.path.exists(self._marker)

    def record_pass(self) -> None:
        """Record that the dry run found no problem."""
        if self._marker is not None:
            with contextlib.suppress(OSError):
                self._marker.parent.mkdir(parents=True, exist_ok=True)
                self._marker.touch()
