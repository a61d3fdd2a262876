"""`TorchLearner`, which trains a user's torch module in a federated job, with their loaders and functions.

Before a job starts, each node calls `train` once as a dry run (`round.trial`) and discards the result.

This file is also imported by the user's own Python interpreter, which may lack foglearn's dependencies.
"""

from __future__ import annotations

import contextlib
import copy
import hashlib
import json
import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import cached_property
from itertools import islice
from time import perf_counter
from typing import Any, Final

import numpy as np
import torch

from fog_common.disclosure import public
from fog_common.wire.text import format_list
from fog_learning.job.batch_rows import batch_rows, min_safe_share
from fog_learning.training.job_warnings import warn
from fog_learning.training.learner import Arrays, Context, Learner, Round
from fog_learning.training.torch_learner import checks, loaders, loop
from fog_learning.training.torch_learner.example_input import batch_inputs
from fog_learning.training.torch_learner.loaders import DRY_RUN_BATCHES, TruncatedLoader, reseed_loader

STATE_STRUCTURE_KEY: Final = "torch/structure"
"""The key in `round.state` of the JSON that describes the saved optimiser state, apart from its tensors."""


class TorchLearner(Learner):
    """Train a torch module with your own functions, and share its trainable parameters and running statistics.

    Pass `train` and `evaluate`, or write a subclass with `train_model` and `evaluate_model`. The module stays on the
    device that you put it on. With `loss` in place of `train`, a round is one epoch of the built-in loop, which
    differential privacy (`privacy.dp`) needs.

    Args:
        context: What the job passed to your factory.
        model: The module. Parameters with `requires_grad=False` and constant buffers stay on the node.
        train_loader: The training batches, or a function without arguments that returns them. A function is called on
            first use, so a result can be loaded on a machine without the data.
        test_loader: The held-out batches, or such a function.
        train: Trains for one round, called as `train(model, loader, optimizer, scheduler)` without the arguments that
            were not given here. It returns the loss, a dict of metrics or None.
        loss: In place of `train`: called as `loss(model(inputs), targets)` on each batch `(inputs, targets)`, and
            returns their mean loss. It needs `optimizer`. The scheduler then takes one step in each round,
            ReduceLROnPlateau with the round's mean loss.
        evaluate: Called as `evaluate(model, loader)` in evaluation mode without gradients. It returns a dict of
            metrics. Under `privacy.dp`, a federated evaluation does not call it: the node counts the right answers on
            `test_loader` itself.
        optimizer: An optimiser of the module's parameters.
        scheduler: Its learning rate scheduler, which your function steps.
        extras: Further objects with `state_dict` and `load_state_dict` by name, such as a gradient scaler. They are
            treated like the optimiser. A module among them stays on the node, and the optimiser may train it.
        keep_state: Carry the state of optimiser, scheduler and extras from round to round, in the node's checkpoint.
            With False, each round begins with the state that they have now. None: keep it if the optimiser trains an
            extra, or if the scheduler takes one step in a round or is made for more steps than a round has.
        statistics: Names or shell patterns of the buffers to share. None: the running statistics of normalisation
            layers.
        example_input: A batch of inputs for export. None: the inputs of the first training batch.
        classes: For export: the names of the classes that the module scores, or their number. For a module with several
            outputs, say which has them: `{"fault": ["fine", "worn"]}`.
        features: For export: the names of the columns of its input.
        image: For export: how a photo becomes its input, so that the served model takes a JPEG or PNG.
        sound: For export: how a recording becomes its input, so that the served model takes a WAV file.
        boxes: For export: the form of a detector's outputs, such as `"yolo"`, so that photos are answered with boxes.

    Raises:
        ValueError: The module has nothing to train, or a pattern of `statistics` matches no buffer.
    """

    def __init__(
        self,
        context: Context,
        model: torch.nn.Module,
        train_loader: Any,
        test_loader: Any = None,
        *,
        train: Callable[..., Any] | None = None,
        loss: Callable[[Any, Any], Any] | None = None,
        evaluate: Callable[[Any, Any], Mapping[str, Any]] | None = None,
        optimizer: Any = None,
        scheduler: Any = None,
        extras: Mapping[str, Any] | None = None,
        keep_state: bool | None = None,
        statistics: Collection[str] | None = None,
        example_input: Any = None,
        classes: Sequence[str] | int | Mapping[str, Sequence[str] | int] | None = None,
        features: Sequence[str] | None = None,
        image: Mapping[str, Any] | None = None,
        sound: Mapping[str, Any] | None = None,
        boxes: str | Mapping[str, Any] | None = None,
    ) -> None:
        super().__init__(context)
        self.model = model
        self.optimizer = optimizer
        self.scheduler = scheduler
        self._train_loader = train_loader
        self._test_loader = test_loader
        if loss is not None and (train is not None or optimizer is None):
            raise ValueError("loss= replaces train=, and needs optimizer=")
        self._train = train
        self._evaluate = evaluate
        # Double underscores keep these from colliding with the attributes of a user's subclass.
        self.__loss = loss
        self.__mechanism: Sequence[Any] | None = None
        """The fields of a DpSgdMechanism while `train_privately` runs, and otherwise None."""
        self.__unoptimised: list[str] | None = None
        """Trainable parameters that no optimiser holds; None until they are compared."""
        self._keep_state = keep_state
        self._example_input = example_input
        declarations = {"classes": classes, "features": features, "image": image, "sound": sound, "boxes": boxes}
        for name, value in declarations.items():
            if value is not None:  # a subclass may have its own
                setattr(self, name, value)
        # named_parameters and named_buffers give a tied tensor once, under its first name
        self._trainable = tuple(name for name, parameter in model.named_parameters() if parameter.requires_grad)
        if not self._trainable:
            raise ValueError("the model has no parameter with requires_grad=True, so there is nothing to train")
        stored = model.state_dict().keys()
        buffers = {name: buffer for name, buffer in model.named_buffers() if name in stored}
        self._statistics = _select_statistics(model, buffers, statistics)
        self._constant_buffers = {
            name: buffer.clone() for name, buffer in buffers.items() if name not in self._statistics
        }
        self._initial_arrays = self._read_shared_weights()
        stateful = {"optimizer": optimizer, "scheduler": scheduler}
        stateful |= {f"extras.{name}": extra for name, extra in (extras or {}).items()}
        self._stateful = {name: component for name, component in stateful.items() if component is not None}
        self._initial_optimizer_state = copy.deepcopy(self._collect_state_dicts())

    @cached_property
    def train_loader(self) -> Any:
        """The training batches."""
        return self._train_loader() if callable(self._train_loader) else self._train_loader

    @cached_property
    def test_loader(self) -> Any:
        """The held-out batches, or None."""
        return self._test_loader() if callable(self._test_loader) else self._test_loader

    # -- what a subclass writes ------------------------------------------------------------

    def train_model(self, loader: Any, round: Round) -> Any:
        """Train `self.model` for one round on `loader`, and return the loss, a dict of metrics or None."""
        if self.__loss is not None:
            return loop.train_epoch(self.model, loader, self.__loss, self.optimizer, self.scheduler, self.__mechanism)
        if self._train is None:
            raise NotImplementedError(
                f"{type(self).__name__} cannot train: pass train=FUNCTION, or write the method train_model"
            )
        optional_arguments = [argument for argument in (self.optimizer, self.scheduler) if argument is not None]
        return self._train(self.model, loader, *optional_arguments)

    def evaluate_model(self, loader: Any) -> Mapping[str, Any]:
        """Return metrics of `self.model` on `loader`: means over the examples, or `Count`s, which are summed."""
        if self._evaluate is None:
            raise NotImplementedError(
                f"{type(self).__name__} cannot evaluate: pass evaluate=FUNCTION, or write the method evaluate_model"
            )
        return self._evaluate(self.model, loader)

    def count_examples(self, loader: Any) -> int:
        """Return the number of examples in one pass over `loader`.

        A DataLoader with `batch_size=None` is read once for this, and the first axis of its tensors is taken as the
        batch axis. Override this method if that is too slow, or if the axis is another one, such as time.

        Raises:
            TypeError: Neither its samplers nor its data set have a length.
        """
        if (count := loaders.count_examples(loader)) is None:
            raise TypeError(
                public(
                    f"cannot count the examples of a {type(loader).__name__}: "
                    "give its data set a __len__, or write the method count_examples"
                )
            )
        return count

    # -- Learner ---------------------------------------------------------------------------

    def num_examples(self) -> int:
        return self.count_examples(self.train_loader)

    def initial_weights(self) -> Arrays:
        return {name: array.copy() for name, array in self._initial_arrays.items()}

    def train(self, weights: Arrays, round: Round) -> tuple[Arrays, dict[str, float]]:
        self._check_setup(private=self.__mechanism is not None)
        if self.uses_our_loop and self.scheduler is not None:
            checks.check_schedule_length(self.scheduler, round.total)
        size = loaders.thinnable_batch_size(self.train_loader)
        if size and (rows := batch_rows(size, round.batch_share, self.model)) < size:
            try:
                return self._train_on(loaders.thinned_loader(self.train_loader, rows, round.number), weights, round)
            except Exception:  # the user's code may rely on its batch size, and any other error comes again below
                warn(public("training fails on smaller batches, so this slow node trains on full ones"))
        if not round.trial:
            return self._train_on(self.train_loader, weights, round)
        try:
            # DP-SGD draws its own batches, so its loader is not shortened.
            batches = self._count_batches(self.train_loader) if self.__mechanism is None else 0
            if batches > DRY_RUN_BATCHES:
                # Try a few batches first. The user's code may need a whole pass, so on failure use the full loader.
                with contextlib.suppress(Exception):
                    loader = TruncatedLoader(self.train_loader, batches, self.num_examples())
                    with checks.record_input_shapes(self.model) as shapes:
                        trained, metrics = self._train_on(loader, weights, round)
                    if self._example_input is None and (getattr(self, "image", None) or getattr(self, "sound", None)):
                        checks.check_input(batch_inputs(self.model, loader.first_batch), shapes)
                    if math.isfinite(metrics.get("loss", 0.0)):
                        return trained, metrics
                round.fraction = 1.0  # the short run may have lowered it, but a full round follows
            return self._train_on(self.train_loader, weights, round)
        finally:
            # Undo the dry run. Model and optimiser may be globals, which the next instance would take as untrained.
            self._write_shared_weights(self._initial_arrays)
            self._load_state_dicts(copy.deepcopy(self._initial_optimizer_state))

    def _train_on(self, loader: Any, weights: Arrays, round: Round) -> tuple[Arrays, dict[str, float]]:
        started_at = perf_counter()
        self._write_shared_weights(weights)
        has_state = self._keep_state is not False and STATE_STRUCTURE_KEY in round.state
        self._load_state_dicts(
            _unpack_state(round.state) if has_state else copy.deepcopy(self._initial_optimizer_state)
        )
        self.model.zero_grad(set_to_none=True)
        self.model.train()
        reseed_loader(self.train_loader)
        steps_before = getattr(self.scheduler, "last_epoch", 0)
        returned = self.train_model(loader, round)
        self._check_unshared()
        steps = 1 if self.uses_our_loop else getattr(self.scheduler, "last_epoch", 0) - steps_before
        needs_state = has_state or checks.trains_extras(self._stateful, self.model)
        needs_state |= self.scheduler is not None and checks.spans_rounds(self.scheduler, steps, round.total)
        if self._stateful and (needs_state if self._keep_state is None else self._keep_state):
            for name in [name for name in round.state if name.startswith("torch/")]:
                del round.state[name]
            round.state.update(_pack_state(self._collect_state_dicts()))
        if isinstance(loader, TruncatedLoader) and loader.skipped_s:
            spent_s = perf_counter() - started_at
            # `skipped_s` estimates the time of the batches that were left out. The node extrapolates the time of a full
            # round from the fraction that ran.
            round.fraction = spent_s / (spent_s + loader.skipped_s)
        trained = self._read_shared_weights()
        if self.uses_our_loop or not round.trial:  # the user's loop may step a second optimiser only every few batches
            self._report_untrained(trained, weights)
        if returned is None:
            return trained, {}
        metrics = returned if isinstance(returned, Mapping) else {"loss": returned}
        return trained, _tensors_to_scalars(metrics)

    def evaluate(self, weights: Arrays) -> tuple[int, dict[str, float]]:
        if self.test_loader is None:
            raise NotImplementedError(
                f"{type(self).__name__} has no test_loader; pass one, or set `evaluation: {{where: none}}`"
            )
        if not (examples := self.count_examples(self.test_loader)):
            return 0, {}
        self._write_shared_weights(weights)
        self.model.eval()
        with torch.no_grad():
            metrics = self.evaluate_model(reseed_loader(self.test_loader))
        if not isinstance(metrics, Mapping):
            raise TypeError(
                f"the evaluation function returned a {type(metrics).__name__}; "
                "return a dict such as {'accuracy': 0.9}"
            )
        return examples, _tensors_to_scalars(metrics)

    def buffers(self) -> Collection[str]:
        return self._statistics

    def min_batch_share(self) -> float:
        """Return the smallest share that suits the optimiser and the module, or 1 if the batches cannot be thinned."""
        if not (size := loaders.thinnable_batch_size(self.train_loader)):
            return 1.0
        sgd = self.optimizer.defaults if isinstance(self.optimizer, torch.optim.SGD) else {}
        return min_safe_share(size, sgd.get("lr"), sgd.get("momentum", 0.0), self.model)

    def base_digest(self) -> str:
        """Return a digest of the frozen parameters and constant buffers, which must be the same on all nodes."""
        frozen = {
            name: parameter for name, parameter in self.model.named_parameters() if name not in self._initial_arrays
        } | self._constant_buffers
        digest = hashlib.sha256()
        for name, tensor in sorted(frozen.items()):
            digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)}\n".encode())
            digest.update(tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy())
        return digest.hexdigest() if frozen else ""

    def module(self, weights: Arrays) -> Any:
        self._write_shared_weights(weights)
        return self.model.eval()

    def example_input(self) -> Any:
        if self._example_input is not None:
            return self._example_input
        return batch_inputs(self.model, next(iter(self.train_loader), None))

    # -- what the node calls ---------------------------------------------------------------

    def _check_setup(self, *, private: bool) -> None:
        """Before the first training, raise ConfigError if model, optimiser and loader do not belong together.

        The constructor cannot do this, because it is also used to load a finished result. `private` is True under
        DP-SGD.
        """
        if self.__unoptimised is not None:
            return
        if not private and loaders.length_or_none(self.train_loader) == 0:  # DP-SGD draws its own batches
            loaders.refuse_dropped_examples(self.train_loader, self.num_examples())
        if self.uses_our_loop:
            checks.check_loop(self.optimizer, self.scheduler, private=private)
        checks.check_scheduler(self.scheduler, self.model)
        self.__unoptimised = checks.unoptimised_parameters(self.model, self._stateful.values())

    @property
    def uses_our_loop(self) -> bool:
        """Whether the built-in loop trains it: it was given `loss`, and overrides neither `train` nor `train_model`."""
        is_overridden = (
            getattr(getattr(self, name), "__func__", None) is not getattr(TorchLearner, name)
            for name in ("train", "train_model")
        )
        return self.__loss is not None and not any(is_overridden)

    def poisson_schedule(self) -> tuple[float, int]:
        """Return the probability with which DP-SGD takes an example into a batch, and its steps in a round.

        The node calls this.
        """
        return loop.poisson_schedule(self.model.train(), self.train_loader, self.optimizer)

    def train_privately(
        self, mechanism: Sequence[Any], weights: Arrays, round: Round
    ) -> tuple[Arrays, dict[str, float]]:
        """Train with differentially private SGD (DP-SGD), whose parameters are in `mechanism`.

        The node calls this instead of `train` once it has charged the round to its privacy budget. It also calls it for
        the dry run, whose result it discards.
        """
        self.__mechanism = mechanism
        try:
            return self.train(weights, round)
        finally:
            self.__mechanism = None

    def evaluate_privately(self, weights: Arrays) -> tuple[int, int]:
        """Return the number of held-out examples and of correct predictions.

        The node calls this instead of `evaluate`, and adds noise.
        """
        from fog_learning.training.torch_learner.private_evaluation import count_correct

        self._write_shared_weights(weights)
        return count_correct(self.model.eval(), self.test_loader, self.__loss)

    # -- moving tensors --------------------------------------------------------------------

    def _shared_tensors(self) -> dict[str, torch.Tensor]:
        """Look up the shared tensors. They are not cached, because a module may replace a buffer."""
        tensors = dict(self.model.named_parameters()) | dict(self.model.named_buffers())
        return {name: tensors[name] for name in (*self._trainable, *self._statistics)}

    def _read_shared_weights(self) -> Arrays:
        return {name: _to_numpy(tensor) for name, tensor in self._shared_tensors().items()}

    def _write_shared_weights(self, weights: Arrays) -> None:
        shared = self._shared_tensors()
        if different := sorted(shared.keys() ^ weights.keys()):
            raise ValueError(f"these weights are of another model: only one of the two has {', '.join(different[:5])}")
        with torch.no_grad():
            for name, tensor in shared.items():
                if weights[name].shape != tuple(tensor.shape):  # copy_ would broadcast
                    raise ValueError(
                        "these weights are of another model: "
                        f"{name} has shape {weights[name].shape}, not {tuple(tensor.shape)}"
                    )
                tensor.copy_(torch.from_numpy(np.require(weights[name], requirements=["C", "W"])))

    def _collect_state_dicts(self) -> dict[str, Any]:
        return {name: component.state_dict() for name, component in self._stateful.items()}

    def _load_state_dicts(self, state: Mapping[str, Any]) -> None:
        for name, component in self._stateful.items():
            component.load_state_dict(state[name])

    def _check_unshared(self) -> None:
        """Raise ValueError if training changes an unshared tensor, which the result and checkpoints would lack."""
        for name, parameter in self.model.named_parameters():
            if parameter.requires_grad and name not in self._initial_arrays:
                raise ValueError(
                    f"the parameter {name} was frozen when the TorchLearner was built, but is not now; "
                    "unfreeze it before that"
                )
        buffers = dict(self.model.named_buffers())
        for name, original in self._constant_buffers.items():
            if original.shape != buffers[name].shape or not torch.allclose(
                original, buffers[name].to(original), rtol=0, atol=0, equal_nan=True
            ):
                raise ValueError(
                    f"training changed the buffer {name}, which is not shared; "
                    "list it in TorchLearner(statistics=[...]), or register it with persistent=False if it is a cache"
                )

    def _report_untrained(self, trained: Arrays, start_weights: Arrays) -> None:
        """Warn about trainable parameters that did not change because no optimiser seems to hold them."""
        candidate_names = self._trainable if self.optimizer is None else (self.__unoptimised or ())
        unchanged = [name for name in candidate_names if np.array_equal(trained[name], start_weights[name])]
        remedy = "add them to it, or freeze them with requires_grad_(False), which also saves their traffic"
        if unchanged and self.optimizer is not None:
            warn(public(f"the optimiser lacks {format_list(unchanged, 4)}, so they are not trained; {remedy}"))
        elif len(unchanged) < len(self._trainable):
            unchanged_with_gradients = checks.names_with_gradients(self.model, unchanged)
            if unchanged_with_gradients:
                warn(
                    f"{format_list(unchanged_with_gradients, 4)} got gradients but did not change, "
                    f"so your optimiser probably lacks them; {remedy}"
                )

    def _count_batches(self, loader: Any) -> float:
        """Return the number of batches in one pass, or 0 if it is unknown."""
        if (length := loaders.length_or_none(loader)) is not None:
            return length
        batch_size = getattr(loader, "batch_size", None)
        return self.num_examples() / batch_size if batch_size else 0


def _select_statistics(
    model: torch.nn.Module, buffers: Collection[str], patterns: Collection[str] | None
) -> tuple[str, ...]:
    if patterns is None:
        return tuple(
            name
            for name in buffers
            if getattr(model.get_submodule(name.rpartition(".")[0]), "track_running_stats", False)
        )
    patterns = [patterns] if isinstance(patterns, str) else patterns
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in buffers):
            raise ValueError(
                f"statistics: {pattern!r} matches no buffer; the model has {', '.join(islice(buffers, 10)) or 'none'}"
            )
    return tuple(name for name in buffers if any(fnmatchcase(name, pattern) for pattern in patterns))


def _to_numpy(tensor: torch.Tensor) -> np.ndarray[Any, Any]:
    """Copy a tensor. 16-bit floats become float32, which averaging and compression use. Numpy has no bfloat16."""
    dtype = torch.float32 if tensor.dtype in (torch.bfloat16, torch.float16) else tensor.dtype
    return tensor.detach().to("cpu", dtype, copy=True, memory_format=torch.contiguous_format).numpy()


def _tensors_to_scalars(metrics: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: value.item() if isinstance(value, torch.Tensor) and value.numel() == 1 else value
        for name, value in metrics.items()
    }


# -- state dicts as arrays, without pickle -------------------------------------------------

_SEQUENCES: Final = {"list": list, "tuple": tuple}


def _pack_state(states: Mapping[str, Any]) -> Arrays:
    """Convert state dicts to one array per tensor, plus their structure as JSON under STATE_STRUCTURE_KEY.

    In the JSON, every value other than a scalar is a list whose first item names its kind.
    """
    arrays: Arrays = {}

    def store_array(array: np.ndarray[Any, Any]) -> str:
        name = f"torch/{len(arrays)}"
        arrays[name] = array
        return name

    def describe(value: Any, path: str) -> Any:
        if isinstance(value, torch.Tensor):
            return ["tensor", store_array(_to_numpy(value)), str(value.dtype).removeprefix("torch.")]
        if isinstance(value, np.ndarray | np.number | np.bool_):
            return ["array" if isinstance(value, np.ndarray) else "scalar", store_array(np.array(value))]
        if value is None or isinstance(value, bool | int | float | str):
            return value
        if isinstance(value, Mapping):
            items = [[describe(key, path), describe(item, f"{path}.{key}")] for key, item in value.items()]
            return ["counter" if isinstance(value, Counter) else "dict", items]
        if isinstance(value, list | tuple):
            return ["list" if isinstance(value, list) else "tuple", [describe(item, path) for item in value]]
        raise TypeError(
            f"keep_state cannot keep {path}, a {type(value).__name__}; "
            "it keeps tensors, numbers, text, and lists and dicts of these"
        )

    text = json.dumps({name: describe(state, name) for name, state in states.items()})
    return arrays | {STATE_STRUCTURE_KEY: np.frombuffer(text.encode(), np.uint8).copy()}


def _unpack_state(arrays: Arrays) -> dict[str, Any]:
    """Rebuild the state dicts from copies of the arrays, because an optimiser changes its tensors in place."""

    def build(value: Any) -> Any:
        match value:
            case ["tensor", name, dtype]:
                return torch.tensor(arrays[name], dtype=getattr(torch, dtype))
            case ["array", name]:
                return arrays[name].copy()
            case ["scalar", name]:
                return arrays[name][()]
            case ["dict" | "counter" as kind, items]:
                built = {build(key): build(item) for key, item in items}
                return Counter(built) if kind == "counter" else built
            case [kind, items]:
                return _SEQUENCES[kind](map(build, items))
        return value

    return {name: build(state) for name, state in json.loads(arrays[STATE_STRUCTURE_KEY].tobytes()).items()}
