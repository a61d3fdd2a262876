"""The child process that runs ONNX graphs on one execution provider, such as CUDA, for a worker that serves a model.

A crash in the accelerator's libraries then ends only this process. `fog_learning.serving.providers.process` starts it
as `python -m fog_learning.serving.providers.child FD PROVIDER THREADS`, where FD is a socket to the worker.
"""

from __future__ import annotations

import os
import re
import resource
import socket
import sys
import time
from collections.abc import Callable
from typing import Any

from fog_common.system.die_with_parent import raise_oom_score
from fog_common.wire.text import printable
from fog_learning.training.process import pipe


def serve(open_session: Callable[[bytes, str, int], Any]) -> None:
    """Execute the worker's commands until the worker is gone.

    A command is a dict with the action under `do`: `load` opens an ONNX file under the id in `graph`, `run` computes
    the `outputs` of that graph, and `drop` frees the `graphs`. Each message also carries named groups of arrays, here
    only the group `arrays`.

    `open_session` takes the file's bytes, the provider and the thread count, and returns an object with the `run`
    method of an InferenceSession.
    """
    sock = socket.socket(fileno=int(sys.argv[1]))
    provider = sys.argv[2]
    threads = int(sys.argv[3])
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a core dump would hold inputs
    raise_oom_score(1000)  # the OOM killer takes this process first, and the worker carries on
    sessions: dict[int, Any] = {}
    while True:
        try:
            command, groups = pipe.receive(sock)
        except (EOFError, OSError):
            os._exit(0)
        outputs = []
        error_text = ""
        try:
            if command["do"] == "load":
                sessions[command["graph"]] = open_session(groups.pop("arrays")["content"].tobytes(), provider, threads)
            elif command["do"] == "run":
                outputs = sessions[command["graph"]].run(command["outputs"], groups["arrays"])
            else:
                dropped_ids = command["graphs"]
                sessions = {graph_id: session for graph_id, session in sessions.items() if graph_id not in dropped_ids}
        except Exception as error:
            # `trial` marks a test run. A real request's error could quote private inputs, so only its type is sent.
            error_text = clean_error_message(str(error)) if command.get("trial", True) else ""
            error_text = error_text or type(error).__name__
        pipe.send(
            sock,
            {"error": error_text, "cpu_s": time.process_time()},
            {"arrays": {str(index): array for index, array in enumerate(outputs)}},
        )


def clean_error_message(text: str) -> str:
    """Shorten an error of ONNX Runtime to its cause, which comes last, after the source locations."""
    text = " ".join(re.sub(r"\x1b\[[0-9;]*m", "", text).split())
    text = re.split(r"\[ERROR\] |\[ONNXRuntimeError\] : \d+ : \w+ : ", text)[-1]
    return printable(text if len(text) <= 240 else f"…{text[-240:]}", 250)


if __name__ == "__main__":
    from fog_learning.serving.providers.sessions import provider_session

    serve(provider_session)
