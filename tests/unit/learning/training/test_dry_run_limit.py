"""The time limit of the preflight's dry run."""

from __future__ import annotations

import signal
import sys

from fog_learning.training.process.child import _time_limit


def test_the_time_limit_does_not_interrupt_an_import(tmp_path, monkeypatch):
    (tmp_path / "slow_import.py").write_text("import signal\n\nsignal.raise_signal(signal.SIGALRM)\nDONE = True\n")
    monkeypatch.syspath_prepend(tmp_path)
    handler = signal.getsignal(signal.SIGALRM)
    try:
        with _time_limit(60):
            __import__("slow_import")
            while True:
                signal.pause()
    finally:
        signal.signal(signal.SIGALRM, handler)
    assert sys.modules.pop("slow_import").DONE
