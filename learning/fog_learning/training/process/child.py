"""The child process in which a worker runs a user's code. The other end is parent.py.

It answers the worker's requests: it builds the user's Learners, calls them, validates what they return, and turns their
exceptions into readable errors. Besides the user's code, it needs only numpy and the standard library.

A request or reply consists of JSON values and named groups of arrays. A request's `trial_s` is the time limit of a dry
run, and is 0 otherwise. A reply's `numbers` holds the metrics.
"""

from __future__ import annotations

import contextlib
import copy
import faulthandler
import gc
import operator
import os
import resource
import secrets
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import FrameType
from typing import Any, Final, TypeVar

import numpy as np

from fog_common.disclosure import (
    Problem,
    as_problem,
    problem_of,
    problem_with_type_name,
    public,
    without_values,
    wrap_problem,
)
from fog_common.errors import FogError
from fog_common.system.die_with_parent import die_with_parent, raise_oom_score
from fog_learning.training.gpu import gpu_problem, uses_gpu
from fog_learning.training.job_warnings import take_warnings, warn
from fog_learning.training.learner import Arrays, Context, Learner, Round, declarations_digest
from fog_learning.training.metrics import to_op_metrics
from fog_learning.training.process import pipe
from fog_learning.training.process.libraries import imported_libraries
from fog_learning.training.process.pipe import PipeMessage
from fog_learning.training.process.project_modules import ProjectModules, is_user_file
from fog_learning.training.seeding import (
    ImportRngState,
    noise_uses_global_generators,
    protect_flower_noise,
    round_seed,
    seed_all,
    seed_from_secret,
)

MAX_EXAMPLES: Final = 2**32 - 1
MAX_ERROR_CHARS: Final = 600
"""The number of characters of an exception's text that are reported. The log has the full text."""
GROWING_MODELS_HINT: Final = (
    "Models that grow, such as random forests and boosted trees, cannot be federated; "
    "train one in one place and serve it (see `fogctl docs learners`, Models that grow)"
)
_T = TypeVar("_T")


class InterfaceViolation(Exception):
    """The user's code has violated the interface. The text is reported as it is, without a traceback."""


class _DryRunTimeout(BaseException):
    """Interrupts a dry run. It is a BaseException so that the user's `except Exception` does not catch it."""


class _SeedWasPublic(Exception):
    """The call has loaded a library that adds privacy noise, but its generators got a seed that others can derive."""


class _RecordingPaths(Mapping[str, str]):
    """The mapping behind `Context.weight_files`, which records the names that were looked up."""

    def __init__(self, paths: Mapping[str, str]) -> None:
        self._paths = paths
        self.requested_names: set[str] = set()

    def __getitem__(self, name: str) -> str:
        self.requested_names.add(name)
        return self._paths[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._paths)

    def __len__(self) -> int:
        return len(self._paths)


class UserCodeHost:
    """Loads and calls a user's code in this process. Each public method of a subclass handles the request of its name.

    `setup` is the worker's first message. Its `reference` is the code's "module:name", `project` its folder, and
    `section` the section of the job file that names it.
    """

    def __init__(self, setup: Mapping[str, Any]) -> None:
        self._setup = setup
        self.current_activity = ""
        """The part of the user's code that is running, for error messages."""
        self.folder: str = setup["project"]
        if self.folder:
            os.chdir(self.folder)
            sys.path.insert(0, self.folder)
        sys.argv = [setup["reference"]]
        self.secret_seeds = bool(setup.get("secret_seeds") or setup.get("adds_noise"))
        """Whether calls that may add privacy noise are seeded by the operating system."""

    def _import_reference(self, reference: str) -> Any:
        module, _, name = reference.partition(":")
        self.current_activity = f"importing {module}"
        if not self.folder:  # the code is installed, so find out where
            spec = find_spec(module.partition(".")[0])
            if spec is not None and spec.origin:
                self.folder = str(Path(spec.origin).parent) if spec.submodule_search_locations else spec.origin
        gc.disable()  # imports make many objects, and nearly all of them stay
        try:
            namespace = import_module(module)
        finally:
            gc.enable()
        if not hasattr(namespace, name):
            raise InterfaceViolation(
                public(
                    f"{self._setup['section']}: "
                    f"module {module} ({getattr(namespace, '__file__', 'built in')}) defines no {name}"
                )
            )
        return getattr(namespace, name)

    def _call_seeded(self, name: str, function: Callable[[], _T], seed: int | None = None) -> _T:
        self.current_activity = name
        seed_all(self._setup["seed"] if seed is None else seed)
        return function()

    def _call_with_noise_seed(self, name: str, function: Callable[[int], _T], seed: int) -> _T:
        """Call code that may add privacy noise, and pass it a seed for its generators.

        The public `seed` is used only if nothing indicates that the code adds noise. If the call itself loads a noise
        library, _SeedWasPublic is raised, and the parent repeats the request in a new process.
        """
        protect_flower_noise()  # Flower's modules for privacy noise get a secret generator of their own
        self.secret_seeds |= noise_uses_global_generators()
        if self.secret_seeds:
            self.current_activity = name
            seed_from_secret(secrets.token_bytes(32))
            return function(secrets.randbits(32))
        try:
            return self._call_seeded(name, lambda: function(seed), seed)
        finally:
            if noise_uses_global_generators():
                raise _SeedWasPublic


class LearnerHost(UserCodeHost):
    """Hosts the instances of one job's Learner.

    There is one for each slot, and one that only evaluates for the whole job (`central`). If `setup["flower"]` is set,
    the user's code is a Flower client, and is wrapped as a Learner.
    """

    def __init__(self, setup: Mapping[str, Any]) -> None:
        super().__init__(setup)
        self._instances: dict[tuple[int, bool], Learner] = {}
        # `places` has the paths of the node's data sets and weights files.
        self._weight_files = _RecordingPaths(setup["places"]["weight_files"])
        # Each instance gets its own copy of the project's Python modules. Flower clients share them, as under Flower.
        self._modules = ProjectModules("" if setup["flower"] else self.folder)
        self._import_rng = ImportRngState()
        """Gives each import of the project the same random numbers, so that the copies agree on what they draw."""
        self._shapes: dict[str, tuple[int, ...]] | None = None
        """The shapes of the first instance's initial weights."""

    def describe(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> PipeMessage:
        """Describe a Learner that has not trained yet.

        The reply's `declarations` is a digest of the class and feature names and input formats that the Learner
        declares. If the request sets `count`, the reply has the number of examples. If it sets `first`, the reply also
        has what is the same on all nodes: the initial weights, the buffer names, and as `base` a digest of the frozen
        weights.
        """
        learner = self._get_learner(request)
        examples = self._count_examples(learner) if request["count"] else 0
        # Recognise a TorchLearner by its attribute `uses_our_loop`, because importing its class would import torch.
        # `per_row` means that the job trains with DP-SGD.
        if examples and hasattr(learner, "uses_our_loop") and (check_setup := getattr(learner, "_check_setup", None)):
            self._call_seeded("TorchLearner", partial(check_setup, private=request.get("per_row", False)))
        min_share = self._call_seeded("min_batch_share", learner.min_batch_share) if examples else 1.0
        if not (isinstance(min_share, int | float) and 0 < min_share <= 1):
            raise InterfaceViolation(public("min_batch_share must return a number above 0 and at most 1"))
        description = {"examples": examples, "declarations": declarations_digest(learner), "min_share": min_share}
        if not request["first"] and self._setup["flower"]:
            return description, {}
        weights = as_arrays("initial_weights", self._call_seeded("initial_weights", learner.initial_weights))
        self._compare_shapes(weights)
        if not request["first"]:
            return description, {}
        buffers = self._call_seeded("buffers", lambda: sorted(map(str, learner.buffers())))
        base = self._call_seeded("base_digest", learner.base_digest)
        return {**description, "buffers": buffers, "base": str(base)}, {"weights": weights}

    def _compare_shapes(self, weights: Arrays) -> None:
        """Check that all instances have the same shapes. In a simulation there is no coordinator to compare them."""
        shapes = {name: array.shape for name, array in weights.items()}
        if not self._shapes:
            self._shapes = shapes
        reference_shapes = self._shapes
        differing_names = (
            name for name in (*reference_shapes, *shapes) if reference_shapes.get(name) != shapes.get(name)
        )
        if name := next(differing_names, None):
            difference = (
                f"{name[:80]!r} is {shapes.get(name, 'missing')} here, "
                f"and {reference_shapes.get(name, 'missing')} on another node"
            )
            remedy = "give all nodes the same vocabulary and classes, instead of deriving them from each node's data"
            text = f"the nodes' Learners share different arrays: {difference}; {remedy}"
            raise InterfaceViolation(Problem(text, f"the nodes' Learners share different arrays; {remedy}", text))

    def train(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> PipeMessage:
        """Train for one round, with DP-SGD if the request has its parameters as `mechanism`.

        The reply's `seconds` is the time of a full round, extrapolated if the Learner ran only a fraction. If a dry run
        reaches its time limit, the reply has only the elapsed time.
        """
        learner = self._get_learner(request)
        setup = self._setup
        seed = round_seed(setup["seed"], request["slot"], request["round"])
        config = {**setup["config"], **request.get("config", {})}
        is_dry_run = bool(request["trial_s"])
        round_ = Round(
            request["round"],
            setup["rounds"],
            config,
            groups["state"],
            seed=seed,
            trial=is_dry_run,
            extras=groups.get("extras", {}),
            batch_share=request.get("batch_share", 1.0),
        )

        def train(seed: int) -> object:
            round_.seed = seed
            return learner.train(groups["weights"], round_)

        started_at = time.perf_counter()
        with _time_limit(request["trial_s"]):
            if mechanism := request.get("mechanism"):  # the mechanism carries a secret key for its noise
                returned = self._call_seeded(
                    "train",
                    partial(_require_built_in_loop(learner).train_privately, mechanism, groups["weights"], round_),
                    seed,
                )
            else:
                returned = self._call_with_noise_seed("train", train, seed)
            weights, metrics = _require_pair("train", returned, "(weights, metrics)")
            values = {
                "numbers": _require_metrics("train", metrics),
                "seconds": (time.perf_counter() - started_at) / _require_fraction(round_.fraction),
            }
            arrays = {"weights": as_arrays("train", weights), "state": as_arrays("train", round_.state, "round.state")}
            arrays["extras"] = as_arrays("train", round_.extras, "round.extras")
            if setup["flower"]:
                return values | {"examples": self._count_examples(learner)}, arrays
            return values, arrays
        return {"seconds": time.perf_counter() - started_at}, {}  # the time limit has cut the block short

    def privacy(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> PipeMessage:
        """Return the names of the data sets that the Learner has asked for, and a (sampling rate, steps) schedule.

        With `per_row`, which means that privacy protects each example, the schedule is that of DP-SGD.
        """
        learner = self._get_learner(request)
        schedule = (1.0, 1)
        if request["per_row"]:
            schedule = self._call_seeded("DP-SGD", _require_built_in_loop(learner).poisson_schedule)
        return {"schedule": schedule, "data": sorted(learner.context.asked)}, {}

    def evaluate(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> PipeMessage:
        learner = self._get_learner(request)
        started_at = time.perf_counter()
        with _time_limit(request["trial_s"]):
            self._call_seeded("restore", lambda: learner.restore(groups["state"]))
            # Use a secret seed only if the job asks, because code that samples held-out rows needs a fixed one.
            if self._setup.get("secret_seeds"):
                returned = self._call_with_noise_seed(
                    "evaluate", lambda seed: learner.evaluate(groups["weights"]), self._setup["seed"]
                )
            else:
                protect_flower_noise()
                returned = self._call_seeded("evaluate", lambda: learner.evaluate(groups["weights"]))
            examples, metrics = _require_pair("evaluate", returned, "(examples, metrics)")
            count = _require_count("evaluate", examples)
            reply_metrics = {**(_require_metrics("evaluate", metrics) if count else {}), "examples": float(count)}
            return {"numbers": reply_metrics, "seconds": time.perf_counter() - started_at}, {}
        return {"seconds": time.perf_counter() - started_at}, {}  # the time limit has cut the block short

    def count_correct(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> PipeMessage:
        """Count the held-out examples and the correct answers, for an evaluation under differential privacy."""
        learner = _require_built_in_loop(self._get_learner(request))
        started_at = time.perf_counter()
        with _time_limit(request["trial_s"]):
            examples, correct = self._call_seeded("evaluate", partial(learner.evaluate_privately, groups["weights"]))
            return {
                "numbers": {"examples": float(examples), "correct": float(correct)},
                "seconds": time.perf_counter() - started_at,
            }, {}
        return {"seconds": time.perf_counter() - started_at}, {}  # the time limit has cut the block short

    def opened_weights(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> PipeMessage:
        """Return the names of the weights files whose paths the user's code has asked for."""
        return {"names": sorted(self._weight_files.requested_names)}, {}

    def forget(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> PipeMessage:
        """Drop an instance, so that a dry run leaves no trace."""
        self._instances.pop((request["slot"], request["central"]), None)
        gc.collect()
        return {}, {}

    def function(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> PipeMessage:
        """Call the "module:function" that the request names, with the Learner as its first argument."""
        learner = self._get_learner(request)
        module, _, name = request["function"].partition(":")
        arrays, value = self._call_seeded(
            name, lambda: getattr(import_module(module), name)(learner, groups["arrays"], **request["arguments"])
        )
        return {"value": value}, {"arrays": as_arrays(name, arrays)}

    def _count_examples(self, learner: Learner) -> int:
        if self._setup["flower"]:  # a Flower client has to train in order to count
            count = self._call_with_noise_seed("num_examples", lambda seed: learner.num_examples(), self._setup["seed"])
        else:
            count = self._call_seeded("num_examples", learner.num_examples)
        return _require_count("num_examples", count)

    def _get_learner(self, request: Mapping[str, Any]) -> Learner:
        key = (request["slot"], request["central"])
        self._modules.switch_to(key)
        if key not in self._instances:
            try:
                with self._import_rng.replay():
                    factory = self._load_factory()
            except Exception:  # a second import may fail, such as by registering a name with a library again
                if not self._modules.fall_back_to_shared():
                    raise
                warn(
                    public(
                        "the project cannot be imported twice, so the Learners of one process share its globals; "
                        "keep no data in them"
                    )
                )
                factory = self._load_factory()
            self._instances[key] = self._build(factory, request)
        return self._instances[key]

    def _load_factory(self) -> Callable[..., Any]:
        if not self._setup["flower"]:
            factory: Callable[..., Any] = self._import_reference(self._setup["reference"])
            return factory
        # Import Flower before the app, whose own imports would fail obscurely with a release that is too old.
        self.current_activity = "importing Flower"
        from fog_learning.training.flower.client import FlowerLearner

        flower_client = self._import_reference(self._setup["reference"])
        return lambda context, **arguments: FlowerLearner(
            context, flower_client, arguments, self._setup["config"], self._setup["project"]
        )

    def _build(self, factory: Callable[..., Any], request: Mapping[str, Any]) -> Learner:
        setup = self._setup
        context = Context(
            request["slot"],
            request["slots"],
            setup["seed"],
            _resolve_device(setup["device"]),
            request["central"],
            **setup["places"] | {"weight_files": self._weight_files},
        )
        self.current_activity = setup["reference"]
        learner = build_learner(factory, context, setup["arguments"])
        if _resolve_device(setup["device"]) != context.device:  # the factory has imported torch
            return self._build(factory, request)
        return learner


def build_learner(factory: Callable[..., Any], context: Context, arguments: Mapping[str, Any]) -> Learner:
    """Build a Learner under the job's seed, which is the same on all nodes.

    Raises:
        InterfaceViolation: The factory returned something other than a Learner.
    """
    had_torch = "torch" in sys.modules
    seed_all(context.seed)
    learner = factory(context, **copy.deepcopy(arguments))
    if not had_torch and "torch" in sys.modules:  # the factory has imported torch, which therefore was not seeded
        return build_learner(factory, context, arguments)
    if not isinstance(learner, Learner):
        name = getattr(factory, "__name__", "learner.import")
        raise InterfaceViolation(
            public(f"{name} gave a {type(learner).__name__}; it must be a subclass of foglearn.Learner, or return one")
        )
    vars(learner).setdefault("context", context)
    return learner


def _require_built_in_loop(learner: Any) -> Any:
    """Return the Learner if it leaves the training loop to foglearn, which can then run DP-SGD."""
    if not getattr(learner, "uses_our_loop", False):
        raise InterfaceViolation(
            f"privacy.dp: this {type(learner).__name__} runs its own training loop, "
            "which the node cannot make private; use TorchLearner(loss=…, optimizer=…) without a training function, "
            "a job with `model:`, or unit: node"
        )
    return learner


def _resolve_device(requested: str) -> str:
    if (torch := sys.modules.get("torch")) is None:
        return "cuda" if requested == "cuda" else "cpu"
    if (problem := gpu_problem(torch, requested)) is not None:
        if requested == "cuda":
            raise InterfaceViolation(public(problem))
        warn(public(problem))
    return "cuda" if uses_gpu(torch, requested) else "cpu"


@contextlib.contextmanager
def _time_limit(seconds: float) -> Iterator[None]:
    """Leave the block silently after `seconds`. 0 means no limit."""

    def interrupt(signal_number: int, frame: FrameType | None) -> None:
        # An import that is cut off leaves broken modules behind, and torch imports much when the first optimiser is
        # built.
        file_names = (caller.f_code.co_filename for caller, _ in traceback.walk_stack(frame))
        is_importing = any(file_name.startswith("<frozen importlib") for file_name in file_names)
        if not is_importing:
            raise _DryRunTimeout
        signal.setitimer(signal.ITIMER_REAL, 0.1)  # try again shortly

    if not seconds:
        yield
        return
    signal.signal(signal.SIGALRM, interrupt)
    with contextlib.suppress(_DryRunTimeout):
        signal.setitimer(signal.ITIMER_REAL, seconds)
        try:
            yield
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)


def _require_pair(method_name: str, returned: object, expected: str) -> tuple[Any, Any]:
    if not isinstance(returned, tuple | list):
        actual = "None" if returned is None else f"a {type(returned).__name__}"
    elif len(returned) != 2:
        actual = f"{len(returned)} values"
    else:
        return returned[0], returned[1]
    raise InterfaceViolation(public(f"{method_name} returned {actual}; return {expected}"))


def _require_count(method_name: str, value: Any) -> int:
    with contextlib.suppress(TypeError):
        count = operator.index(value)
        if 0 <= count <= MAX_EXAMPLES:
            return count
    expectation = f"as the number of examples; expected a whole number from 0 to {MAX_EXAMPLES}"
    raise InterfaceViolation(
        Problem(
            f"{method_name} returned {repr(value)[:40]} {expectation}",
            f"{method_name} returned a {type(value).__name__} {expectation}",
        )
    )


def _require_fraction(value: object) -> float:
    if not isinstance(value, int | float) or not 1e-9 <= value <= 1:
        raise InterfaceViolation(
            f"train set round.fraction to {repr(value)[:40]}; expected a number above 0, at most 1"
        )
    return value


def _require_metrics(method_name: str, metrics: object) -> dict[str, float]:
    """Validate the metrics from the user's code, and give them the names under which they are sent."""
    try:
        return to_op_metrics(metrics, training=method_name == "train")
    except ValueError as error:
        text = f"{method_name} returned {error}"
        raise InterfaceViolation(
            Problem(text, f"{method_name} returned metrics that are not finite numbers by name", without_values(text))
        ) from None


def as_arrays(method_name: str, value: object, what: str = "weights") -> Arrays:
    """Validate a dict of arrays, tensors or numbers from the user's code, and convert it to numpy arrays."""
    if not isinstance(value, Mapping):
        raise InterfaceViolation(
            public(f"{method_name} gave a {type(value).__name__} as {what}; expected a dict of numpy arrays by name")
        )
    arrays = {}
    for name, tensor in value.items():
        # These prefixes are reserved for compressed payloads, gradient tracking and the safetensors header.
        if (
            not isinstance(name, str)
            or not name.isprintable()
            or not name
            or name.startswith(("#", "z/", "__metadata__"))
        ):
            raise InterfaceViolation(
                f"{method_name} gave {repr(name)[:80]} as a name in {what}; "
                "use printable text that begins neither with # nor with z/"
            )
        try:
            array = np.asarray(tensor.detach().cpu() if hasattr(tensor, "detach") else tensor)
        except (TypeError, ValueError, RuntimeError):
            array = np.asarray(None)
        if array.dtype.kind not in "fiub" or array.dtype.itemsize > 8:
            kind = getattr(tensor, "dtype", type(tensor).__name__)
            growth_hint = f". {GROWING_MODELS_HINT}" if isinstance(tensor, bytes) or hasattr(tensor, "fit") else ""
            raise InterfaceViolation(
                public(
                    f"{method_name} gave {kind} as {name!r} in {what}; "
                    f"expected an array of float16, float32, float64, integers or booleans{growth_hint}"
                )
            )
        arrays[name] = array.astype(array.dtype.newbyteorder("<"), copy=False)
    return arrays


def _describe_error(error: BaseException, code_host: UserCodeHost) -> Problem:
    """Log the traceback, and return a one-line problem that names the innermost line of the user's code."""
    if isinstance(error, InterfaceViolation):
        return as_problem(error.args[0])
    trace = traceback.TracebackException.from_exception(error)
    folder = code_host.folder
    user_frames = [frame for frame in trace.stack if folder and is_user_file(frame.filename, folder)]
    if user_frames:
        del trace.stack[: trace.stack.index(user_frames[0])]
    raised_by_foglearn = isinstance(error, FogError) and user_frames[-1:] != trace.stack[-1:]
    stack = trace.stack.format() if user_frames else []
    # Logs are sent without end-to-end encryption.
    if raised_by_foglearn:
        sys.stderr.writelines([*stack, f"{problem_of(error).unsealed}\n"])
    else:
        sys.stderr.writelines(trace.format())
    location = ""
    if user_frames:
        innermost = user_frames[-1]
        location = f" ({Path(innermost.filename).name}:{innermost.lineno}: {(innermost.line or '')[:120]})"
    if isinstance(error, ModuleNotFoundError) and error.name:
        return public(f"Python package {error.name} is not installed{location}; install it for {sys.executable}")
    if isinstance(error, SystemExit):
        text = f"{code_host.current_activity} called exit({error.code!r}){location}"
        if isinstance(error.code, int) and 0 <= error.code < 256:
            return public(text)
        return Problem(text, f"{code_host.current_activity} called exit{location}")
    if isinstance(error, FogError):
        # A user's text may quote anything.
        problem = problem_of(error) if raised_by_foglearn else Problem(str(error), type(error).__name__)
        return wrap_problem(f"{code_host.current_activity}: ", _one_line(problem), location)
    wrong_arguments = isinstance(error, TypeError) and trace.stack[-1].name == build_learner.__name__
    about_code = wrong_arguments or (isinstance(error, SyntaxError) and is_user_file(error.filename or "", folder))
    problem = problem_with_type_name(error)
    if isinstance(error, ValueError) and "num_samples=0" in str(error):
        location += (
            "; a DataLoader cannot shuffle an empty data set, so write shuffle=len(dataset) > 0, "
            "and the job trains without this node"
        )
    if about_code:  # such a text quotes only code, and no data
        problem = public(str(problem))
    return wrap_problem(f"{code_host.current_activity} raised ", _one_line(problem), location)


def _problem_texts(problem: Problem) -> list[str]:
    return [str(problem), problem.public, problem.unsealed]


def _one_line(problem: Problem) -> Problem:
    return Problem(*(" ".join(text.split())[:MAX_ERROR_CHARS] for text in _problem_texts(problem)))


def _resource_usage() -> dict[str, float]:
    """Return the CPU seconds of this process and its finished children, and its peak memory in bytes."""
    process_usage = resource.getrusage(resource.RUSAGE_SELF)
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    peak = process_usage.ru_maxrss
    with contextlib.suppress(OSError), open("/proc/self/status") as file:  # Linux's ru_maxrss may be the parent's
        peak = next((1024 * int(line.split()[1]) for line in file if line.startswith("VmHWM:")), 1024 * peak)
    return {
        "cpu_s": process_usage.ru_utime + process_usage.ru_stime + children.ru_utime + children.ru_stime,
        "peak_bytes": peak,
    }


def main(
    open_host: Callable[[Mapping[str, Any]], UserCodeHost], parent_pid: int, socket_fd: int, stack_fd: int
) -> None:
    """Answer requests until the worker closes the socket. On a crash or SIGUSR1, dump the stack to `stack_fd`."""
    die_with_parent(parent_pid)
    raise_oom_score()
    faulthandler.enable(stack_fd, all_threads=False)
    faulthandler.register(signal.SIGUSR1, stack_fd, all_threads=True)
    sock = socket.socket(fileno=socket_fd)
    original_pid = os.getpid()
    sock.set_inheritable(False)
    with contextlib.suppress(EOFError, ConnectionError):
        setup, _ = pipe.receive(sock)
        code_host = open_host(setup)
        while True:
            request, groups = pipe.receive(sock)
            try:
                values, groups = getattr(code_host, request["call"])(request, groups)
            except _SeedWasPublic:
                values, groups = {"seed_was_public": True}, {}
            except BaseException as error:
                values, groups = {"error": _problem_texts(_describe_error(error, code_host))}, {}
            if os.getpid() != original_pid:  # the user's code has forked
                break
            values["warnings"] = [*map(_problem_texts, take_warnings())]
            values["libraries"] = imported_libraries()
            pipe.send(
                sock,
                {**values, **_resource_usage(), "folder": code_host.folder, "secret_seeds": code_host.secret_seeds},
                groups,
            )
            del groups
    os._exit(0)
