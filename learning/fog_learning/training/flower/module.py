"""Rebuilds the torch module of an app for the federated learning framework Flower, so that its result can be served.

A Flower client shares only arrays, but the export to ONNX needs a module, which the job names in `learner.arguments`.
This runs in the child process of the job's Learner, the adapter around the user's training code.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from fog_common.disclosure import public
from fog_common.errors import ConfigError
from fog_learning.training.learner import Arrays
from fog_learning.training.project_code import import_project_callable

EXPORT_DECLARATIONS: Final = ("classes", "features", "image", "sound")
"""The arguments that describe the served model's inputs and outputs. They become attributes of the Learner."""
EXAMPLE_HINT: Final = (
    'the shape of a batch, as in [1, 3, 32, 32], or a function that returns one, as in "pkg.task:example"'
)


class FlowerModule:
    """Builds the module that `learner.arguments.module` names in the project `folder`, and loads weights into it."""

    def __init__(self, arguments: Mapping[str, Any], folder: str) -> None:
        self._reference = arguments["module"]
        example = arguments.get("example_input")
        self._factory = import_project_callable("module", self._reference, folder)
        is_shape = (
            isinstance(example, list | tuple)
            and len(example) > 1
            and all(type(size) is int and size > 0 for size in example)
        )
        if not is_shape and not isinstance(example, str):
            raise ConfigError(public(f"learner.arguments.example_input: with `module`, give {EXAMPLE_HINT}"))
        self._example: Any = example if is_shape else import_project_callable("example_input", example, folder)

    def build(self) -> Any:
        module = self._factory()
        if not hasattr(module, "load_state_dict"):
            raise ConfigError(
                public(
                    f"learner.arguments.module: {self._reference} gave a {type(module).__name__}; "
                    "expected a torch.nn.Module"
                )
            )
        return module

    def with_weights(self, weights: Arrays) -> Any:
        import torch

        module = self.build()
        state = module.state_dict()
        names = self._match_tensor_names(module, list(weights))
        for name, (shared_name, array) in zip(names, weights.items(), strict=True):
            if tuple(state[name].shape) != array.shape:
                raise self._mismatch_error(
                    f"its {name} has the shape {tuple(state[name].shape)}, "
                    f"and the app's array {shared_name} has {array.shape}"
                )
        # The app need not share every tensor. `_match_tensor_names` has checked that no learned one is missing.
        module.load_state_dict(
            {name: torch.tensor(array) for name, array in zip(names, weights.values(), strict=True)}, strict=False
        )
        return module

    def example_input(self) -> Any:
        import torch

        return self._example() if callable(self._example) else torch.rand(self._example)

    def _match_tensor_names(self, module: Any, shared_names: list[str]) -> list[str]:
        """Return the module's name for each shared array.

        Unnamed arrays are matched by position, to the module's state_dict or else to its parameters.
        """
        state_names = list(module.state_dict())
        parameter_names = [name for name, _ in module.named_parameters()]
        is_unnamed = shared_names == [str(index) for index in range(len(shared_names))]
        # Unnamed arrays are called "0", "1" and so on, which could also be the module's real names.
        if is_unnamed and set(shared_names) != set(state_names):
            if len(shared_names) == len(state_names):
                return state_names
            if len(shared_names) != len(parameter_names):
                raise self._mismatch_error(f"it has {len(state_names)} arrays, and the app shares {len(shared_names)}")
            shared_names = parameter_names
        if unknown := [name for name in shared_names if name not in state_names]:
            raise self._mismatch_error(f"the app shares {unknown[0]}, which it does not have")
        tensors = module.state_dict(keep_vars=True)
        loaded_ids = {id(tensors[name]) for name in shared_names}  # tied weights have several names
        if missing := [
            name for name in state_names if id(tensors[name]) not in loaded_ids and _is_learned(name, tensors[name])
        ]:
            raise self._mismatch_error(f"the app does not share its {missing[0]}, which would be served untrained")
        return shared_names

    def _mismatch_error(self, reason: str) -> ConfigError:
        return ConfigError(public(f"learner.arguments.module: {self._reference} is not the app's model: {reason}"))


def _is_learned(name: str, tensor: Any) -> bool:
    return bool(tensor.requires_grad) or name.endswith(("running_mean", "running_var"))
