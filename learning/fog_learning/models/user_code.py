"""Import the class or function (the factory) that builds a user's torch model on a node.

The code is either installed on the node, or is a shipped module: one Python file that the user has pushed to the
coordinator's registry, and that is sent to the nodes with the job. A shipped file is read once. The bytes whose digest
was checked stay in memory, and are the ones that are compiled.

A user's training loop (Learner) or aggregation rule (Strategy) is not loaded here, but in a separate process
(`fog_learning.training.process.child`). Importing this module does not import torch.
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

NOT_SUBMITTED_MESSAGE: Final = (
    "model.module: only a job that is submitted gets a module of the registry; "
    'here, use `import: "FILE:Factory"` instead'
)

_trusted_sources: dict[tuple[str, str], bytes] = {}
"""The source code of each trusted module, keyed by `code_identity`, which is (file digest, factory name)."""


def trust_module(module: ShippedModule, path: Path) -> None:
    """Allow this process to run a module that the caller trusts. Raise `Refused` if the file's digest differs."""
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
    """Run a shipped module's code, at most once, and return the resulting Python module.

    Its name is derived from its digest and `sys.path` is unchanged, so it cannot shadow an installed module.

    Raises:
        Refused: `trust_module` has not been called for it.
        ConfigError: Its code raises an error.
    """
    if not is_module_trusted(module):
        raise Refused(f"module {module.title} is not trusted here")
    name = f"_foglearn_module_{module.file.digest}"
    if name not in sys.modules:
        source = _trusted_sources[module.code_identity]
        filename = f"<module {module.title}>"
        # Register the module before it runs, because dataclasses and torch's tracers look up a class's module.
        namespace = sys.modules[name] = ModuleType(name)
        namespace.__file__ = filename
        try:
            # `inspect` and tracebacks read the source from this cache, as (size, mtime, lines, path).
            linecache.cache[filename] = (
                len(source),
                None,
                decode_source(source).splitlines(keepends=True),
                filename,
            )
            exec(compile(source, filename, "exec", dont_inherit=True), namespace.__dict__)
        except (Exception, SystemExit) as error:
            del sys.modules[name]
            raise ConfigError(
                f"module {module.title} cannot be imported here: {type(error).__name__}: {error}"
            ) from None
    return sys.modules[name]


def _is_model_factory(factory: Any, module_name: str) -> bool:
    """Whether `factory` is an `nn.Module` class, or a function defined in the module's own package.

    Allowing a module must not allow everything that it imports. Otherwise `our_models:system` could run commands.
    """
    from torch import nn

    if isinstance(factory, type):
        return issubclass(factory, nn.Module)
    return isinstance(factory, FunctionType) and factory.__module__.partition(".")[0] == module_name.partition(".")[0]


def import_factory(spec: ModelSpec) -> Any:
    """Return the class or function that builds a user's torch model.

    For installed code, the caller must already have checked the node's allow-list.
    """
    module_name, _, factory_name = spec.factory.partition(":")
    if isinstance(spec.shipped, str):  # still only a name, which submitting the job would have resolved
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
            f"model {spec.factory} is neither a torch.nn.Module nor a function of that module's own package; "
            "write one that returns the model"
        )
    return factory
