"""A fake child process for an ONNX Runtime execution provider, for tests of how a worker survives its failures.

It needs no ONNX Runtime, and doubles the input `x`. It crashes, hangs or raises an error if the model file's content is
a key of FAULTS, or if the first value of a request is one of its values.
"""

from __future__ import annotations

import os
import signal
import threading
from typing import Any, Final

from fog_learning.serving.providers.child import serve

CRASH, HANG, REFUSE = -1.0, -2.0, -3.0
FAULTS: Final = {b"crash": CRASH, b"hang": HANG, b"refuse": REFUSE}


def _trigger_fault(fault: float | None) -> None:
    if fault == CRASH:
        os.kill(os.getpid(), signal.SIGSEGV)
    if fault == HANG:
        threading.Event().wait()
    if fault == REFUSE:
        raise RuntimeError("secret 4711")


class DoublingSession:
    def __init__(self, content: bytes, provider: str, threads: int) -> None:
        _trigger_fault(FAULTS.get(content))

    def run(self, outputs: list[str], feed: dict[str, Any]) -> list[Any]:
        _trigger_fault(float(feed["x"].flat[0]))
        return [2 * feed["x"]]


if __name__ == "__main__":
    serve(DoublingSession)
