"""Starts and calls the child process in which a worker runs a user's code (ADR 52). The other end is child.py.

A fault in that code becomes an OpError, whose text may quote private data unless `public(...)` marks it.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, Literal

from fog_common.compat.version import version
from fog_common.disclosure import Problem, public
from fog_common.errors import OpError, Refused
from fog_common.system import child_process as children
from fog_common.system.framing import is_readable
from fog_common.wire.data.inputs import valid_libraries
from fog_common.wire.text import printable
from fog_learning.job.learner import LearnerSection
from fog_learning.models import is_factory_allowed
from fog_learning.training.learner import Arrays
from fog_learning.training.process import launch, pipe, terminal
from fog_learning.training.process.project_modules import is_user_file
from fog_learning.training.throttling import is_throttled, pause_if_throttled

MAX_LINES_PER_CALL: Final = 200
MAX_LINE_CHARS: Final = 500
_MAX_LINE_BYTES: Final = 4 * MAX_LINE_CHARS  # UTF-8 takes up to 4 bytes for a character
THROTTLE_AFTER_BYTES: Final = 1_000_000
"""After this much output in one call, the pipe is read slowly, so that endless printing cannot occupy the worker."""


class OutputForwarder:
    """Reads the child's output on a background thread, and logs each line with the prefix `label`."""

    def __init__(self, fd: int, label: str) -> None:
        self._fd = fd
        self._label = label
        self._line_count = self._byte_count = 0
        self.last_line = ""
        self._read_lock = threading.Lock()
        self._partial_line = b""
        self._ended = False
        self._thread = threading.Thread(target=self._read, name="learner-output", daemon=True)
        self._thread.start()

    def begin_call(self) -> None:
        self._line_count = self._byte_count = 0

    def finish(self) -> None:
        """Wait briefly for the last lines of a process that has ended."""
        self._thread.join(1.0)

    def drain(self) -> None:
        """Log the lines that are in the pipe now. Any thread may call it, as before a debugger's prompt."""
        with self._read_lock:
            if self._ended or not is_readable(self._fd, 0.0):
                return
            chunk = os.read(self._fd, 1 << 16)
            *lines, partial_line = (self._partial_line + chunk).split(b"\n")
            self._partial_line = partial_line[-_MAX_LINE_BYTES:]
            self._ended = not chunk
            if self._line_count > MAX_LINES_PER_CALL:
                lines = lines[-1:]  # nothing more is logged, but `last_line` must stay current
            for line in lines:
                self._log_line(line)
            self._byte_count += len(chunk)

    def _read(self) -> None:
        while not self._ended:
            is_readable(self._fd, None)
            self.drain()
            if self._byte_count > THROTTLE_AFTER_BYTES:
                time.sleep(0.01)
        self._log_line(self._partial_line)
        os.close(self._fd)

    def _log_line(self, line: bytes) -> None:
        visible_text = line.rstrip(b"\r").rpartition(b"\r")[2]  # keep only the last state of a progress bar
        text = printable(visible_text[:_MAX_LINE_BYTES].decode(errors="replace"), MAX_LINE_CHARS)
        if not text.strip():
            return
        self.last_line = text
        self._line_count += 1
        if self._line_count <= MAX_LINES_PER_CALL:
            sys.stderr.write(f"{self._label}: {text}\n")
        elif self._line_count == MAX_LINES_PER_CALL + 1:
            sys.stderr.write(f"{self._label}: more than {MAX_LINES_PER_CALL} lines in one call; the rest is left out\n")


BUILT_IN_LEARNER: Final = "foglearn:SupervisedLearner"
PYTHON_ENV_VAR: Final = "FOGLEARN_PYTHON"
"""The environment variable that names a different interpreter for Learners and Strategies."""
_USER_METHOD_REQUESTS: Final = ("train", "evaluate", "configure", "aggregate")
"""Requests that are named after the user's method."""
_THREAD_ENV_VARS: Final = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS")
_NO_TELEMETRY_ENV: Final = {"FLWR_TELEMETRY_ENABLED": "0", "HF_HUB_DISABLE_TELEMETRY": "1"}


class UserCodeProcess:
    """A child process that runs the user's code, and handles one request at a time.

    The first request starts the process and sends it `setup`, which says what code to load and how. An exception in the
    user's code fails only that request. After a timeout, a crash or an interrupt, the whole process group is killed,
    and the next request starts a new process. A result that turns out to have drawn privacy noise from the job's seed,
    which others know, is discarded, and the request is repeated in a new process with secret seeds.

    `section` is the section of the job file that names the code, and `project` is the code's folder.
    """

    def __init__(
        self,
        section: Literal["learner", "strategy"],
        setup: Mapping[str, Any],
        project: Path | None,
        env: Mapping[str, str],
        threads: int,
        timeout_s: float,
    ) -> None:
        self._section = section
        self._title = f"the {section.capitalize()}"
        self._folder = _absolute_path(str(project or ""))
        """The folder of the user's code. For installed code, the child reports it."""
        self._setup: dict[str, Any] = {**setup, "section": section, "project": self._folder}
        self._python = env.get(PYTHON_ENV_VAR) or sys.executable
        self._threads = threads
        self._timeout_s = timeout_s
        self._child: _Child | None = None
        self.peak_bytes = 0
        """The peak memory of the process so far."""
        self.warnings: list[Problem] = []
        """The warnings from the latest request."""
        self.libraries: dict[str, str] = {}
        """The versions of foglearn, Python and of the libraries that the process has imported so far."""
        self.secret_seeds = False
        """Whether the code may add privacy noise, so that its random numbers do not follow from the job's seed."""

    def request(self, name: str, groups: Mapping[str, Arrays] | None = None, **values: Any) -> pipe.PipeMessage:
        """Call the method `name` of the child's UserCodeHost with JSON `values` and named `groups` of arrays.

        Return the reply's values and groups of arrays.

        Raises:
            OpError: The user's code failed, crashed or timed out. The text is written for the user.
        """
        child = self._ensure_running()
        child.output.begin_call()
        try:
            pipe.send(child.socket, {"call": name, **values}, groups or {})
            reply, arrays = self._receive(child, name, values)
        except TimeoutError:
            child.process.send_signal(signal.SIGUSR1)  # makes the child dump its stack
            location = self._user_code_location(child.read_stack_dump(wait_s=1.0))
            self.close()
            subject = name if name in _USER_METHOD_REQUESTS else self._title
            raise OpError(
                public(
                    f"{subject} did not return within {self._timeout_s:g} s{location}; "
                    f"raise {self._section}.timeout_s if it needs longer"
                )
            ) from None
        except (EOFError, OSError):
            raise OpError(self._describe_crash(child, name)) from None
        except BaseException:  # such as Ctrl-C: the answer would be taken for that of the next call
            self.close()
            raise
        children.add_child_cpu_time(reply["cpu_s"] - child.cpu_s)
        child.cpu_s = reply["cpu_s"]
        self.peak_bytes = max(self.peak_bytes, reply["peak_bytes"])
        self._folder = reply["folder"]
        self.warnings = [Problem(*texts) for texts in reply["warnings"]]
        if reply["libraries"].keys() - self.libraries.keys():
            # `valid_libraries` drops malformed names and versions, and limits their number.
            self.libraries = valid_libraries({"foglearn": version(), **reply["libraries"], **self.libraries})
        if "error" in reply:
            raise OpError(Problem(*reply["error"]))
        if not self.secret_seeds and (reply["secret_seeds"] or "seed_was_public" in reply):
            self.secret_seeds = self._setup["adds_noise"] = True
            sys.stderr.write(
                f"{self._section}: this code may add privacy noise, "
                "so it gets secret seeds and its results are not repeatable\n"
            )
        # The code drew noise from the job's seed, so anyone could subtract it. Discard the result and the process.
        if "seed_was_public" in reply:
            self.close()
            return self.request(name, groups, **values)
        return reply, arrays

    def close(self) -> None:
        """End the process, and all that it has started."""
        if self._child is not None:
            self._child.terminate()
            self._child = None

    def _receive(self, child: _Child, call: str, values: Mapping[str, Any]) -> pipe.PipeMessage:
        """Wait for the reply, and relay a debugger's prompts meanwhile. Raises KeyboardInterrupt if the user quits."""
        started_at = time.monotonic()
        child.wait_for_answer(self._timeout_s)
        reply, arrays = pipe.receive(child.socket)
        if "debugger" not in reply:
            return reply, arrays
        heading = f"{self._title} has stopped{_call_text(call, values)}; c continues, q ends the simulation\n"
        prompt_s = 0.0
        while "debugger" in reply:
            if reply["debugger"] is None:
                raise KeyboardInterrupt
            child.output.drain()
            child.output.begin_call()
            prompted_at = time.monotonic()
            line = terminal.read_command(heading + reply["debugger"])
            heading = ""
            prompt_s += time.monotonic() - prompted_at
            pipe.send(child.socket, {"line": line}, {})
            child.wait_for_answer(math.inf)
            reply, arrays = pipe.receive(child.socket)
        # The simulator takes `seconds` as the code's running time, so leave out the time spent at the prompt.
        if "seconds" in reply:
            reply["seconds"] *= 1 - prompt_s / (time.monotonic() - started_at)
        return reply, arrays

    def _ensure_running(self) -> _Child:
        if self._child is None or self._child.process.poll() is not None:
            self.close()
            try:
                self._child = _Child(self._python, self._threads, self._timeout_s, self._section)
            except OSError as error:
                raise OpError(
                    public(
                        f"{self._title}'s interpreter {self._python} cannot be started: {error.strerror}; "
                        f"check ${PYTHON_ENV_VAR}"
                    )
                ) from None
            with contextlib.suppress(OSError):  # if the process has ended, the request that follows reports why
                pipe.send(self._child.socket, {**self._setup, "terminal": terminal.has_terminal()}, {})
        return self._child

    def _describe_crash(self, child: _Child, call: str) -> Problem:
        with contextlib.suppress(subprocess.TimeoutExpired):
            child.process.wait(1.0)
        stack = child.read_stack_dump()
        self.close()
        if stack.startswith(launch.BAD_INTERPRETER_PREFIX):
            return public(
                f"{self._title}'s interpreter {self._python} (${PYTHON_ENV_VAR}) "
                f"{stack.removeprefix(launch.BAD_INTERPRETER_PREFIX)}"
            )
        location = self._user_code_location(stack)
        exit_code = child.process.returncode
        call_text = _call_text(call, {})
        if exit_code >= 0:
            cause = f"exited with code {exit_code}"
        else:
            cause = f"was ended by signal {-exit_code} ({signal.strsignal(-exit_code)})"
        hint = ", perhaps for lack of memory" if exit_code == -signal.SIGKILL else ""
        text = f"{self._title}'s process {cause}{call_text}{location}{hint}"
        return Problem(f"{text}; its last output: {child.output.last_line}" if child.output.last_line else text, text)

    def _user_code_location(self, stack: str) -> str:
        """Return the innermost line of the user's code in a faulthandler dump, which lists the main thread last."""
        frames = re.findall(r'File "(.+)", line (\d+)', stack.rstrip().rpartition("\n\n")[2])
        user_frames = [(file, line) for file, line in frames if self._folder and is_user_file(file, self._folder)]
        return next((f" ({Path(file).name}:{line})" for file, line in user_frames or frames), "")


class LearnerProcess(UserCodeProcess):
    """The process of a job's Learner.

    `project` is the folder with the code, which the caller trusts. Without it, the Learner must be installed and listed
    in `allow_models`. `paths` and `weights` give the paths of this node's data sets and weights files by name.

    Raises:
        Refused: The Learner is not allowed on this node.
    """

    def __init__(
        self,
        section: LearnerSection,
        *,
        project: Path | None = None,
        allow_models: Sequence[str] = (),
        paths: Mapping[str, str] | None = None,
        weights: Mapping[str, str] | None = None,
        env: Mapping[str, str] | None = None,
        seed: int = 0,
        rounds: int = 1,
        device: str = "cpu",
        threads: int = 1,
        secret_seeds: bool = False,
    ) -> None:
        if (
            project is None
            and section.reference != BUILT_IN_LEARNER
            and not is_factory_allowed(section.reference, allow_models)
        ):
            module = section.reference.partition(":")[0]
            raise Refused(
                f"learner: {module} is not in the job's project folder, "
                "and not among the installed modules that may run here; put it beside the job file, or allow it: "
                f"`allow_models: [{module}]` in the agent's configuration, --allow-model {module} for fogctl"
            )
        env = os.environ if env is None else env
        path_settings = {
            "datasets": {name: _absolute_path(path) for name, path in (paths or {}).items()},
            "weight_files": {name: _absolute_path(path) for name, path in (weights or {}).items()},
            "data_folder": _absolute_path(env.get("FOGLEARN_DATA", "")),
        }
        setup = {
            "reference": section.reference,
            "flower": bool(section.flower),
            "arguments": section.arguments,
            "config": section.config,
            "places": path_settings,
            "seed": seed,
            "rounds": rounds,
            "device": device,
            "secret_seeds": secret_seeds,
        }
        super().__init__("learner", setup, project, env, threads, section.timeout_s)

    def call(
        self,
        name: str,
        groups: Mapping[str, Arrays] | None = None,
        *,
        slot: int = 0,
        slots: int = 1,
        central: bool = False,
        **values: Any,
    ) -> pipe.PipeMessage:
        """Call a method of `child.LearnerHost`. Raises OpError if the user's code fails.

        The child has a Learner for each `slot`, and a `central` one that evaluates on the test set.
        """
        return self.request(name, groups, slot=slot, slots=slots, central=central, **values)

    def call_function(self, function: str, arrays: Arrays, **arguments: Any) -> tuple[Arrays, Any]:
        """Call "pkg.mod:function" in the child as function(learner, arrays, **arguments), with the Learner of slot 0.

        Return the function's result, which is a pair of arrays and a JSON value.
        """
        reply, groups = self.call("function", {"arrays": arrays}, function=function, arguments=arguments)
        return groups["arrays"], reply["value"]


class _Child:
    """One running child process, with its socket, its output pipes and a watchdog that kills it if the worker dies."""

    def __init__(self, python: str, threads: int, timeout_s: float, label: str) -> None:
        # The child imports these packages from this installation, so its interpreter need not have them.
        specs = (find_spec(name) for name in ("fog_common", "fog_learning", "foglearn"))
        package_folders = {
            spec.name: str(Path(spec.origin).parents[1]) for spec in specs if spec is not None and spec.origin
        }
        env = {
            **_NO_TELEMETRY_ENV,
            **children.child_environment(
                PYTHONHASHSEED="0", PYTHONUNBUFFERED="1", **dict.fromkeys(_THREAD_ENV_VARS, str(threads))
            ),
        }
        self.socket, child_socket = socket.socketpair()
        self.socket.settimeout(timeout_s)
        output_read_fd, output_write_fd = os.pipe()
        self._stack_fd, stack_write_fd = os.pipe()
        self.output = OutputForwarder(output_read_fd, label)
        self.cpu_s = 0.0
        fds = (child_socket.fileno(), stack_write_fd)
        command = [python, launch.__file__, json.dumps(package_folders), *map(str, (os.getpid(), *fds))]
        try:
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output_write_fd,
                stderr=output_write_fd,
                env=env,
                pass_fds=fds,
                start_new_session=True,
            )
        except OSError:
            self.socket.close()
            os.close(self._stack_fd)
            raise
        finally:
            child_socket.close()
            os.close(output_write_fd)
            os.close(stack_write_fd)
        # When the worker ends in any way, the watchdog's stdin closes, and it kills the child's process group.
        watchdog = subprocess.Popen(
            ["/bin/sh", "-c", f"read line; kill -s KILL -- -{self.process.pid}"],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        self.terminate = weakref.finalize(
            self, _terminate_child, self.process, watchdog, self.socket, self._stack_fd, self.output, os.getpid()
        )

    def wait_for_answer(self, timeout_s: float) -> None:
        """Wait until the reply can be read. If the node throttles training, suspend the child part of the time.

        Raises:
            TimeoutError: The reply did not arrive in time.
            EOFError: The process has ended, even if one of its forks still holds the socket open.
        """
        deadline = time.monotonic() + timeout_s
        while not is_readable(self.socket.fileno(), min(0.1 if is_throttled() else 1.0, deadline - time.monotonic())):
            if self.process.poll() is not None:
                raise EOFError
            if is_throttled():
                os.killpg(self.process.pid, signal.SIGSTOP)
                deadline += pause_if_throttled()
                os.killpg(self.process.pid, signal.SIGCONT)
            if time.monotonic() >= deadline:
                raise TimeoutError

    def read_stack_dump(self, wait_s: float = 0.0) -> str:
        """Return faulthandler's output, which arrives in many small writes."""
        text = b""
        while is_readable(self._stack_fd, 0.1 if text else wait_s) and len(text) < 1 << 20:
            chunk = os.read(self._stack_fd, 1 << 16)
            if not chunk:
                break
            text += chunk
        return re.split(r"\n\n(?:Extension modules|Current thread's C stack)", text.decode(errors="replace"))[0]


def _call_text(call: str, values: Mapping[str, Any]) -> str:
    """Describe a call for a message, as in ' in train (slot 1, round 2)'."""
    details = []
    if "slot" in values:
        details.append("central" if values["central"] else f"slot {values['slot']}")
    if values.get("trial_s"):  # the time limit of a dry run, which is part of the checks before a job starts
        details.append("preflight")
    elif "round" in values:
        details.append(f"round {values['round']}")
    text = f" in {call}" if call in _USER_METHOD_REQUESTS else ""
    return f"{text} ({', '.join(details)})" if details else text


def _terminate_child(
    process: subprocess.Popen[bytes],
    watchdog: subprocess.Popen[bytes],
    sock: socket.socket,
    stack_fd: int,
    output: OutputForwarder,
    owner_pid: int,
) -> None:
    if os.getpid() != owner_pid:  # a fork of the worker or the simulator
        return
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
    with watchdog:
        watchdog.kill()
    process.wait()
    sock.close()
    os.close(stack_fd)
    output.finish()


def _absolute_path(path: str) -> str:
    """Make a path absolute, because the child's working directory is the project's folder."""
    return os.path.abspath(os.path.expanduser(path)) if path else path
