"""A worker without torch: speaks the daemon's pipe and does what the job's spec says under `behaviour`.

ready (default): reports ready and its pid, ends when asked    crash: complains and exits with 3
refuse: reports problems                                       deaf: reports ready, then hears nothing, not even the end
abort: complains and aborts, as a library under Python does
"""

from __future__ import annotations

import os
import socket
import sys
import threading

from fog_agent.shared import pipe
from fog_agent.shared.pipe_frames import Assign, StateReport, Stop, WorkerSetup
from fog_common.wire.byte_counters import BytesByPlane
from fog_common.wire.control.messages import WorkerState


def main(fd: int) -> int:
    sock = socket.socket(fileno=fd)
    setup = pipe.receive(sock)
    assert isinstance(setup, WorkerSetup)
    while True:
        frame = pipe.receive(sock)
        if frame is None or isinstance(frame, Stop):
            return 0
        assert isinstance(frame, Assign)
        behaviour = frame.desired.spec.get("do", "ready")
        if behaviour == "nonsense":
            sock.sendall(b"\xff" * 64)
            threading.Event().wait()
        if behaviour == "crash":
            sys.stderr.write("first line\nout of cheese\n")
            return 3
        if behaviour == "abort":
            os.write(2, b"corrupted size vs. prev_size\n")
            os.abort()
        state = WorkerState(
            setup.job,
            setup.incarnation,
            "refused" if behaviour == "refuse" else "ready",
            view=frame.desired.placement.view,
            problems=("no data here",) if behaviour == "refuse" else (),
            sent=BytesByPlane(up=1000),
            counters={"cpu_seconds": 1.5},
            gauges={"pid": float(os.getpid())},
        )
        pipe.send(sock, StateReport(state, urgent=True))
        if behaviour == "deaf":
            threading.Event().wait()


if __name__ == "__main__":
    raise SystemExit(main(int(sys.argv[sys.argv.index("--fd") + 1])))
