"""Resume recordings with the code of a past release. `reference.py` starts this script, and its imports come from that
release, not this checkout.

It reads pickled requests `(path of a recording, case)` from standard input, and answers each with the pickled end of
the job.
"""

from __future__ import annotations

import os
import pickle
import sys
import tarfile
import tempfile
import traceback
from pathlib import Path

import msgspec

from compat.record_checkpoints import load, resume
from support import recordings


def resume_checkpoints(path: Path, case: str) -> object:
    os.chdir(path.parents[1])
    recording = load(path)
    return msgspec.to_builtins(resume(recording, recording.cases[case]))


def resume_fleet(path: Path, job: str) -> object:
    recordings.FLEETS = path.parents[1]
    with tempfile.TemporaryDirectory() as folder:
        os.environ["FOGLEARN_DATA"] = f"{folder}/data"
        world = recordings.Recording(path.parent.name[1:], path.name.removesuffix(".tar.xz"), Path(folder)).simulation()
        status = world.run(job, 600.0)
        assert status["state"] == "finished", status["line"]
        core = world.coordinator.core
        jobs = core.job_table if hasattr(core, "job_table") else core.book
        models = recordings.models_of(jobs[job].job, world.coordinator.results.get(job), world.coordinator.files)
        return {slot: bytes(model) for slot, model in models.items()}


def main() -> None:
    if not hasattr(tarfile, "data_filter"):
        # The release's tests unpack our recordings with a filter, which Debian 12's Python 3.11.2 does not take.
        extract_all = tarfile.TarFile.extractall
        tarfile.TarFile.extractall = lambda archive, folder, **_options: extract_all(archive, folder)
    while sys.stdin.buffer.peek():
        path, case = pickle.load(sys.stdin.buffer)
        try:
            end = (resume_fleet if path.endswith(".tar.xz") else resume_checkpoints)(Path(path), case)
        except Exception:
            traceback.print_exc()
            end = None
        pickle.dump(end, sys.stdout.buffer)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
