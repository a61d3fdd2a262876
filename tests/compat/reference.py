"""How a recorded job ends on this processor, according to a release.

Processors round differently. That usually moves a weight by less than 1e-6, but a choice can amplify it: top-k sends
another entry, a quantiser takes the next level, an argmax or a ReLU flips. A tolerance that allowed for this would also
hide a lost residual. So a job that misses its recorded end must instead reach, within the same tolerance, the end that
release 0.2.0 computes here from the same recording. For a later recording, the commit that made it does so.
"""

from __future__ import annotations

import pickle
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any, Final

import pytest

from compat.record_fleets import V3_OF_0_3_0
from support.paths import ROOT
from support.releases import AFTER_0_3_0, PastRelease

RELEASE: Final = PastRelease("0.2.0", "4b06a47d38bc")
"""It reaches the recorded end of every job on the processor that made the recording."""
_TEST_CODE: Final = ("tests/compat/record_checkpoints.py", "tests/compat/record_fleets.py", "tests/support")
"""How that release starts a simulated fleet on a recording."""


class Reference(ExitStack):
    """A process of each release, which starts at the first request for it. folder: for their sources."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._process_of = cache(self._start)

    def end_of(self, recording: Path, case: str) -> Any:
        """Resume a recording, and return its end in plain values, or None if that fails. Skips the test in a clone
        without the history.

        case: the name of a case of recorded checkpoints, or the job of a recorded fleet.
        """
        process = self._process_of(AFTER_0_3_0 if recording.parent.name == f"v{V3_OF_0_3_0}" else RELEASE)
        pickle.dump((str(recording), case), process.stdin)
        process.stdin.flush()
        return pickle.load(process.stdout)

    def confirm(
        self, difference: str, recording: Path, case: str, compare: Callable[[Any], str], spec: dict[str, Any]
    ) -> str:
        """Return the job's difference from its recorded end, unless rounding explains it; '' if there is none.

        compare: describes how the job differs from a result of `end_of`. spec: the job file. Without the history, the
        test is skipped for a job that is known to amplify rounding, and for any other the difference stands.
        """
        if not difference:
            return ""
        try:
            end = self.end_of(recording, case)
        except pytest.skip.Exception:
            if _amplifies_rounding(spec):
                raise
            return difference
        return difference if end is None else compare(end)

    def _start(self, release: PastRelease) -> subprocess.Popen[bytes]:
        folder = self._folder / release.commit
        prefix = release.unpack(folder)
        archive = subprocess.check_output(["git", "-C", ROOT, "archive", release.commit, *_TEST_CODE])
        subprocess.run(["tar", "-x", "--strip-components=1", "-C", folder], input=archive, check=True)
        command = [*prefix, sys.executable, str(Path(__file__).with_name("resume_with_release.py"))]
        return self.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))


def _amplifies_rounding(spec: dict[str, Any]) -> bool:
    """Compression and marl choose in every round, and the weights of fmtl move by more than the tolerance from one
    kernel to another.
    """
    return bool(spec.get("compression")) or spec["method"]["name"] in ("marl", "fmtl")
