"""The source of a module that is to be shipped, checked without running it."""

from __future__ import annotations

import ast
import re
import symtable
from importlib.util import decode_source
from pathlib import Path

from fog_common.config import suggest
from fog_common.errors import ConfigError
from fog_common.wire.modules import FACTORY, MAX_MODULE_BYTES


def read_source(path: Path, factory: str) -> bytes:
    """ConfigError unless the file is Python that defines `factory` and has no relative import."""
    if not re.fullmatch(FACTORY, factory):
        raise ConfigError(f"--factory: name the class or function in {path.name} that builds the model")
    try:
        with path.open("rb") as file:
            source = file.read(MAX_MODULE_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from None
    if len(source) > MAX_MODULE_BYTES:
        raise ConfigError(f"{path}: a module has at most {MAX_MODULE_BYTES} B; weights belong in model.weights")
    try:
        text = decode_source(source)
        tree, symbols = ast.parse(text, path.name), symtable.symtable(text, path.name, "exec").get_symbols()
    except (SyntaxError, ValueError, RecursionError, MemoryError) as error:
        raise ConfigError(f"{path} is not Python: {error}") from None
    if line := next((node.lineno for node in ast.walk(tree) if isinstance(node, ast.ImportFrom) and node.level), 0):
        raise ConfigError(f"{path}:{line}: only this file is shipped, so it cannot import its neighbours; copy what it needs into it")
    defined = [symbol.get_name() for symbol in symbols if symbol.is_assigned()]
    if factory not in defined:
        raise ConfigError(f"--factory: {path.name} does not define {factory}" + (f": {suggest(factory, defined, 'name')}" if defined else ""))
    return source
