"""Imports code that a job's arguments name, in the process that runs a Learner.

The project, the user's folder of code, is signed, but the arguments are not. So they may name only code inside the
project.
"""

from __future__ import annotations

import re
from importlib import import_module
from pathlib import Path
from typing import Any

from fog_common.disclosure import public
from fog_common.errors import ConfigError


def import_project_callable(key: str, reference: object, folder: str) -> Any:
    """Import the class or function that `learner.arguments.KEY` names. Raises ConfigError unless it is in `folder`."""
    text = str(reference)
    path = Path(folder, *text.partition(":")[0].split("."))
    if (
        not re.fullmatch(r"\w+(\.\w+)*:\w+", text)
        or not folder
        or not (path.with_suffix(".py").is_file() or (path / "__init__.py").is_file())
    ):
        raise ConfigError(
            public(
                f'learner.arguments.{key}: expected "module:function" with a module in the project folder, '
                f"got {text[:80]!r}"
            )
        )
    module, _, name = text.partition(":")
    code = getattr(import_module(module), name, None)
    if not callable(code):
        raise ConfigError(public(f"learner.arguments.{key}: module {module} defines no class or function {name}"))
    return code
