"""A stand-in for a job's worker process, for tests of how the agent daemon supervises workers. It needs no torch.

It speaks the daemon's protocol on the socket `--fd`, and behaves as the key `do` of the job's spec says:

    ready     (default) reports that it is ready, with its process id, and ends when it is asked to
    refuse    reports that it cannot run the job
    deaf      reports that it is ready, and then ignores everything, even a request to stop
    nonsense  sends bytes that are no valid message, and hangs
    crash     writes to stderr and exits with code 3
    abort     writes to stderr and aborts, as a native library does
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
