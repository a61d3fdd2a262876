"""Runs a custom module's `forward` as it is written, and passes each of its calls through one method. Imports torch.

A call is that of a block, or that of a torch function between blocks. What happens inside a block is not seen.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

VALUE_READS: Final = frozenset(
    "__array__ __bool__ __contains__ __float__ __index__ __int__ allclose equal is_nonzero item numpy tolist".split()  # noqa: SIM905
)
"""The functions that hand a tensor's values to Python, which can then branch on them."""
_SECOND_GIVES_ONLY_A_FORM: Final = frozenset({"expand_as", "reshape_as", "to", "type_as", "view_as"})

Arguments = tuple[Sequence[Any], Mapping[str, Any]]
"""A call's positional and keyword arguments."""


class CallInterceptor(TorchFunctionMode):
    """A subclass decides in `on_call` what each call does."""

    def __init__(self) -> None:
        super().__init__()
        self._is_inside_block = False

    def on_call(self, name: str, is_block: bool, function: Callable[..., Any], arguments: Arguments) -> Any:
        raise NotImplementedError

    def run(self, module: nn.Module, blocks: Mapping[str, nn.Module], x: Tensor) -> Any:
        # A hook cannot skip a module, and a new `forward` would leave the block's own hooks outside of it.
        for name, block in blocks.items():
            vars(block)["_call_impl"] = partial(self._call_block, name, block._call_impl)
        try:
            with as_if_compiling(), self:
                return module(x)
        finally:
            for block in blocks.values():
                vars(block).pop("_call_impl", None)

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        name = getattr(func, "__name__", "")
        if name == "__get__":  # a property, such as `shape` or `T`
            name = getattr(getattr(func, "__self__", None), "__name__", name)
        return self.on_call(name, False, func, (args, kwargs or {}))

    def _call_block(self, name: str, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._is_inside_block:
            return call(*args, **kwargs)
        self.__exit__(None, None, None)
        self._is_inside_block = True
        try:
            return self.on_call(name, True, call, (args, kwargs))
        finally:
            self._is_inside_block = False
            self.__enter__()


@contextmanager
def as_if_compiling() -> Iterator[None]:
    """Make `torch.compiler.is_compiling` true, and `torch.utils.checkpoint` a plain call, as torch.export does.

    Libraries then take no shortcut that depends on the data. transformers would drop a mask when a batch has no
    padding, and the nodes on the two sides of a cut would disagree on what crosses it. A checkpoint would repeat its
    blocks in the backward pass, when they no longer have that step's weights.

    The two functions get another body. Replacing their names would miss the code that has imported them, and the
    private names behind them change between releases. If a release defeats this, `CutTrial` refuses the modules that
    need it.
    """
    with ExitStack() as restore:

        def replace(owner: object, name: str, value: object) -> None:
            restore.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)

        def replace_body(function: Callable[..., Any], other: Callable[..., Any]) -> None:
            function = inspect.unwrap(function)
            if inspect.isfunction(function) and not function.__closure__:
                replace(function, "__code__", other.__code__)

        replace_body(torch.compiler.is_compiling, lambda: True)
        if checkpoints := sys.modules.get("torch.utils.checkpoint"):
            replace_body(checkpoints.checkpoint, _plain_call)
            # From torch 2.14 on `checkpoint` is also a decorator, and what it has decorated does not call it again.
            if hasattr(checkpoints, "_checkpoint_impl"):
                replace(checkpoints, "_checkpoint_impl", lambda function, args, kwargs, **_: function(*args, **kwargs))
        yield


def _plain_call(function: Callable[..., Any] | None = None, *args: Any, **kwargs: Any) -> Any:
    """The body for `checkpoint`. It runs with the globals of torch's module, so it can use no name of this one."""
    if function is None:
        return lambda decorated: decorated
    for option in (
        "context_fn",
        "debug",
        "determinism_check",
        "early_stop",
        "preserve_rng_state",
        "respect_saved_tensors_hooks",
        "use_reentrant",
    ):
        kwargs.pop(option, None)
    return function(*args, **kwargs)


def tensors_in(value: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]


def operands(name: str, is_block: bool, arguments: Arguments) -> list[Tensor]:
    """Return the tensors whose values a call may use. Of the others it takes only the shape, dtype or device."""
    tensors = tensors_in(arguments)
    if is_block:
        return tensors
    if name.startswith("new_") or name.endswith("_like") or name == "new":
        return tensors[1:]
    return tensors[:1] if name in _SECOND_GIVES_ONLY_A_FORM else tensors
