"""Imports transformers without what it needs only to compile, distribute or generate, which saves a board 125 MB."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from importlib import import_module
from types import SimpleNamespace
from typing import Any, Final

import torch

UNUSED_PACKAGES: Final = ("accelerate", "kernels", "scipy", "sklearn", "torchaudio", "torchvision")
_VMAP_MASKS: Final = "torch._dynamo._trace_wrapped_higher_order_op"


def import_lean_transformers() -> None:
    """transformers remembers what it has found missing, so call this only in a process that runs a single job.

    If a release cannot be imported like this, its first use imports it as usual.
    """
    if "transformers" in sys.modules or "torch._dynamo" in sys.modules:
        return
    compiler = SimpleNamespace(allow_in_graph=_undecorated, assume_constant_result=_undecorated, disable=_undecorated)
    vmap_masks = SimpleNamespace(TransformGetItemToIndex=lambda: import_module(_VMAP_MASKS).TransformGetItemToIndex())
    stand_ins: dict[str, Any] = {name: None for name in UNUSED_PACKAGES if name not in sys.modules}
    stand_ins |= {"torch._dynamo": compiler, _VMAP_MASKS: vmap_masks}
    with ExitStack() as restore:
        for name, stand_in in stand_ins.items():
            sys.modules[name] = stand_in
            restore.callback(sys.modules.pop, name)
        vars(torch)["_dynamo"] = compiler
        restore.callback(vars(torch).pop, "_dynamo")
        restore.callback(setattr, torch.distributed, "is_available", torch.distributed.is_available)
        torch.distributed.is_available = lambda: False
        try:
            for name in ("transformers.utils", "transformers.utils.import_utils"):
                vars(import_module(name))["is_torch_flex_attn_available"] = lambda: False
            import_module("transformers.modeling_layers")
            import_module("transformers.masking_utils")
        except Exception:
            for name in [name for name in sys.modules if name.partition(".")[0] == "transformers"]:
                del sys.modules[name]


def _undecorated(function: Any = None, *_: Any, **__: Any) -> Any:
    return function or _undecorated
