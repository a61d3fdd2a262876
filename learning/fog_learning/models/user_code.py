"""Loading a user's model code: an installed module, or a shipped one that this process may run. Importing this file imports no torch.

A Learner or a Strategy is loaded in a process of its own instead (fog_learning.training.process.child).
A shipped file is read once: the bytes whose digest was checked stay in memory, and are the ones that are compiled.
"""

from __future__ import annotations

import importlib
import linecache
import sys
from importlib.util import decode_source
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any, Final

from blake3 import blake3

from fog_common.errors import ConfigError, Refused
from fog_common.wire.files.modules import MAX_MODULE_BYTES, ShippedModule
from fog_learning.models.spec import ModelSpec

NOT_SUBMITTED_MESSAGE: Final = 'model.module: only a job that is submitted gets a module of the registry; here, use `import: "FILE:Factory"` instead'

_trusted_sources: dict[tuple[str, str], bytes] = {}
"""ShippedModule.code_identity -> source."""


def trust_module(module: ShippedModule, path: Path) -> None:
    """Let this process run the module from now on; the caller has decided to trust it. Refused unless the file has the module's digest."""
    try:
        with path.open("rb") as file:
            source = file.read(MAX_MODULE_BYTES + 1)
    except OSError as error:
        raise Refused(f"module {module.title} does not run: {path} cannot be read: {error.strerror}") from None
    if (digest := blake3(source).hexdigest()) != module.file.digest:
        raise Refused(
            f"module {module.title} does not run: {path} is altered or another file, its digest is {digest[:12]}"
        )
    _trusted_sources[module.code_identity] = source


def is_module_trusted(module: ShippedModule) -> bool:
    return module.code_identity in _trusted_sources


def run_module(module: ShippedModule) -> ModuleType:
    """The namespace of the module's code, which runs once. Refused unless it was admitted; ConfigError if the code raises an error.

    Its name is made of its digest, and `sys.path` stays as it is, so that it takes the place of no installed module.
    """
    if not is_module_trusted(module):
        raise Refused(f"module {module.title} is not trusted here")
    name = f"_foglearn_module_{module.file.digest}"
    if name not in sys.modules:
        source, filename = _trusted_sources[module.code_identity], f"<module {module.title}>"
        namespace = sys.modules[name] = ModuleType(name)  # dataclasses and torch's tracers look a class's module up
        namespace.__file__ = filename
        try:
            linecache.cache[filename] = (
                len(source),
                None,
                decode_source(source).splitlines(keepends=True),
                filename,
            )  # for inspect and tracebacks
            exec(compile(source, filename, "exec", dont_inherit=True), namespace.__dict__)
        except (Exception, SystemExit) as error:
            del sys.modules[name]
            raise ConfigError(
                f"module {module.title} cannot be imported here: {type(error).__name__}: {error}"
            ) from None
    return sys.modules[name]


def _is_model_factory(factory: Any, module_name: str) -> bool:
    """An allowed module admits the models in it, not what it imports from elsewhere: with `import os` in it, `our_models:system` would run commands."""
    from torch import nn

    if isinstance(factory, type):
        return issubclass(factory, nn.Module)
    return isinstance(factory, FunctionType) and factory.__module__.partition(".")[0] == module_name.partition(".")[0]


def import_factory(spec: ModelSpec) -> Any:
    """The class or function that makes a user's own module. For an installed one the caller has checked the node's allow-list."""
    module_name, _, factory_name = spec.factory.partition(":")
    if isinstance(spec.shipped, str):
        raise ConfigError(NOT_SUBMITTED_MESSAGE)
    if spec.shipped is not None:
        namespace = run_module(spec.shipped)
        module_name, factory_name = namespace.__name__, spec.shipped.factory
        if factory_name not in vars(namespace):
            raise ConfigError(f"module {spec.shipped.title} has no {factory_name}; push it with another --factory")
    try:
        factory = getattr(importlib.import_module(module_name), factory_name)
    except (ImportError, AttributeError) as error:
        raise ConfigError(f"model {spec.factory} cannot be imported here: {error}") from None
    if not _is_model_factory(factory, module_name):
        raise ConfigError(
            f"model {spec.factory} is neither a torch.nn.Module nor a function of that module's own package; write one that returns the model"
        )
    return factory
