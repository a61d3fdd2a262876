"""Checks that a user's model, optimiser, scheduler and loader belong together, which torch does not do.

The user passes them to a TorchLearner, which trains them in a federated job. Its `extras` are further objects with
state, and `keep_state` carries all such state from round to round. Given `loss=`, it runs its built-in training loop in
place of the user's.

This file is also imported by the user's own Python interpreter, which may lack foglearn's dependencies.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from inspect import Parameter, signature
from typing import Any

from torch import Tensor, jit, nn, optim

from fog_common.disclosure import public
from fog_common.errors import ConfigError
from fog_common.wire.text import format_list
from fog_learning.training.job_warnings import warn


def unoptimised_parameters(model: nn.Module, stateful: Collection[Any]) -> list[str]:
    """Return the model's trainable parameters that no optimiser holds; none if there is no optimiser.

    Args:
        model: The module whose parameters the nodes share.
        stateful: Optimisers, schedulers and extras. The parameters of a module among them stay on the node by the
            user's choice.

    Raises:
        ConfigError: An optimiser trains a parameter that would be neither shared nor kept.
    """
    optimisers = [component for component in stateful if hasattr(component, "param_groups")]
    optimised = {id(parameter): parameter for optimiser in optimisers for parameter in optimised_parameters(optimiser)}
    modules = [component for component in (model, *stateful) if isinstance(component, nn.Module)]
    owned_ids = {id(parameter) for module in modules for parameter in module.parameters()}
    missing = [
        name
        for name, parameter in model.named_parameters()
        if optimisers and parameter.requires_grad and id(parameter) not in optimised
    ]
    foreign_parameters = [
        parameter for parameter in optimised.values() if parameter.requires_grad and id(parameter) not in owned_ids
    ]
    if foreign_parameters:
        finding = (
            "the optimiser holds parameters that are not the model's (shapes "
            f"{format_list([str(tuple(parameter.shape)) for parameter in foreign_parameters], 4)})"
        )
        if missing:
            raise ConfigError(
                public(
                    f"{finding}, and lacks {format_list(missing, 4)}; "
                    "build the optimiser after you have replaced layers or copied the model"
                )
            )
        raise ConfigError(
            public(
                f"{finding}, so they would be neither averaged nor in the result; make their module an attribute of "
                "the model, or keep it on each node with extras={NAME: module}"
            )
        )
    return missing


def optimised_parameters(optimiser: Any) -> Iterable[Any]:
    return (parameter for group in optimiser.param_groups for parameter in group["params"])


def names_with_gradients(model: nn.Module, names: Collection[str]) -> list[str]:
    """Return those of these parameters that have a non-zero gradient.

    16-bit parameters are skipped, because rounding can cancel their steps.
    """
    return [
        name
        for name, parameter in model.named_parameters()
        if name in names and parameter.element_size() > 2
        if parameter.grad is not None and not parameter.grad.is_sparse and parameter.grad.any()
    ]


def trains_extras(stateful: Mapping[str, Any], model: nn.Module) -> bool:
    """Whether an optimiser trains parameters outside the model, which must be those of a module among the extras."""
    shared_ids = {*map(id, model.parameters())}
    optimisers = (component for component in stateful.values() if hasattr(component, "param_groups"))
    return any(
        each.requires_grad and id(each) not in shared_ids for one in optimisers for each in optimised_parameters(one)
    )


def spans_rounds(scheduler: Any, steps: int, rounds: int) -> bool:
    """Whether a scheduler that has taken `steps` in one round is made for the whole job, and not for each round."""
    if planned_steps := getattr(scheduler, "total_steps", 0):  # OneCycleLR fails beyond them
        return bool(planned_steps >= steps * rounds)
    return steps == 1 or getattr(scheduler, "T_max", 0) > steps


@contextmanager
def record_input_shapes(model: nn.Module) -> Iterator[list[tuple[int, ...]]]:
    """Collect the shape of one row of the first input, for each call of the model."""
    shapes: list[tuple[int, ...]] = []

    def record(module: nn.Module, inputs: tuple[Any, ...]) -> None:
        if inputs and isinstance(inputs[0], Tensor):
            shapes.append(tuple(inputs[0].shape[1:]))

    # A TorchScript module takes no hooks.
    hook = nullcontext() if isinstance(model, jit.ScriptModule) else model.register_forward_pre_hook(record)
    with hook:
        yield shapes


def check_input(batch: Any, shapes: Sequence[tuple[int, ...]]) -> None:
    """Warn if the training loop gives the model a different shape from the loader's, which the ONNX export uses.

    The TorchLearner's arguments `image` and `sound` say how a photo or a recording becomes the served model's input.
    """
    if not isinstance(batch, Tensor) or not shapes:
        return
    loader_shape = tuple(batch.shape[1:])
    if loader_shape not in shapes:
        warn(
            f"train_loader gives examples of shape {loader_shape}, but your loop gives the model {shapes[0]}. "
            "What the loop does to a batch is not served, so declare `image` or `sound` as the model gets it, "
            "and pass an example_input of that shape"
        )


def check_scheduler(scheduler: Any, model: nn.Module) -> None:
    """Warn if the scheduler belongs to an optimiser of other parameters."""
    optimiser = getattr(scheduler, "optimizer", None)
    if not hasattr(optimiser, "param_groups"):
        return
    if {*map(id, model.parameters())}.isdisjoint(map(id, optimised_parameters(optimiser))):
        warn(
            public(
                "the scheduler belongs to an optimiser that has no parameter of the model; "
                "build it after the optimiser that trains"
            )
        )


def check_loop(optimizer: Any, scheduler: Any, *, private: bool) -> None:
    """Raise ConfigError if the built-in loop (`loss=`) cannot step this optimiser or scheduler.

    With `private`, the loop runs DP-SGD, which has no loss to pass to them.
    """
    for kind, component in (("optimiser", optimizer), ("scheduler", scheduler)):
        required = [] if component is None else required_arguments(component.step)
        if not required:
            continue
        name = f"the {kind} {type(component).__name__}"
        takes_loss = required == ["closure"] or (
            isinstance(component, optim.lr_scheduler.ReduceLROnPlateau) and component.mode == "min"
        )
        if private:
            raise ConfigError(
                f"privacy.dp: {name} needs `{required[0]}` for its step, "
                f"which DP-SGD does not reveal; use another {kind}"
            )
        if not takes_loss:
            raise ConfigError(
                public(
                    f"{name} needs `{required[0]}` for its step, which the loop of loss= does not have; "
                    "pass train=FUNCTION instead"
                )
            )


def check_schedule_length(scheduler: Any, rounds: int) -> None:
    """Warn if the scheduler does not suit the built-in loop (`loss=`), which steps it once per round."""
    name = type(scheduler).__name__
    # These are attributes of OneCycleLR and CyclicLR.
    planned_steps = getattr(scheduler, "total_steps", 0) or getattr(scheduler, "total_size", 0) or 0
    if planned_steps > 2 * rounds:
        warn(
            public(
                f"the scheduler {name} is made for {planned_steps:g} steps, "
                "but with loss= it takes one in each round; pass train=FUNCTION instead"
            )
        )


def required_arguments(step: Any) -> list[str]:
    """Return the arguments without which an optimiser's or a scheduler's `step` cannot be called."""
    parameters = signature(step).parameters.values()
    # Skip `self`, which appears when a scheduler has wrapped the optimiser's unbound step.
    return [
        parameter.name
        for parameter in parameters
        if parameter.kind not in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
        if parameter.default is Parameter.empty and parameter.name != "self"
    ]
