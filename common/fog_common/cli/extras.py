"""Turns a missing optional library into an error that says what to install.

The error names one of the extras in pyproject.toml, as in `pip install 'foglearn[torch]'`.
"""

from __future__ import annotations

from importlib.util import find_spec
from typing import Final

from fog_common.errors import ConfigError

EXTRA_BY_LIBRARY: Final = {
    "amqtt": "sensor-demo",
    "apprise": "notify",
    "av": "video",
    "gymnasium": "rl",
    "httptools": "serve",
    "huggingface_hub": "models",
    "matplotlib": "plot",
    "mlflow": "mlflow",
    "numpy": "tables",
    "obstore": "cluster",
    "onnx": "export",
    "onnxruntime": "onnx",
    "onnxscript": "export-torch",
    "opacus": "privacy",
    "ortools": "planner",
    "pettingzoo": "rl",
    "PIL": "serve",
    "psycopg": "cluster",
    "pyarrow": "tables",
    "python_calamine": "tables",
    "safetensors": "torch",
    "scipy": "planner",
    "skl2onnx": "export-sklearn",
    "sklearn": "torch",
    "soundfile": "tables",
    "sqlalchemy": "coordinator",
    "starlette": "ui",
    "tensorboard": "tensorboard",
    "tokenizers": "text",
    "torch": "torch",
    "transformers": "models",
    "uvicorn": "ui",
}
"""For each optional library, by the name that imports it, the smallest extra that installs it."""


def require_extra(extra: str, *libraries: str, purpose: str) -> None:
    """Check that optional libraries are installed, without importing them.

    Args:
        extra: The extra that installs all of them.
        libraries: The names that import them.
        purpose: What needs them, as the subject of a sentence.

    Raises:
        ConfigError: One of them is missing.
    """
    if missing := [name for name in libraries if find_spec(name) is None]:
        raise _not_installed_error(purpose, missing, extra)


def missing_extra_error(error: Exception) -> ConfigError | None:
    """Turn the failed import of an optional library into an error that names its extra. Otherwise return None."""
    if not isinstance(error, ModuleNotFoundError):
        return None
    library = (error.name or "").partition(".")[0]
    if library not in EXTRA_BY_LIBRARY or find_spec(library) is not None:
        return None
    return _not_installed_error("this command", [library], EXTRA_BY_LIBRARY[library])


def _not_installed_error(purpose: str, libraries: list[str], extra: str) -> ConfigError:
    verb = "is" if len(libraries) == 1 else "are"
    return ConfigError(
        f"{purpose} needs {', '.join(libraries)}, which {verb} not installed: pip install 'foglearn[{extra}]'"
    )
