"""Finds out which ONNX Runtime execution providers work on this node, for `fog-agent check`.

A child process tries them, because the agent imports neither numpy nor onnxruntime.
"""

from __future__ import annotations

import importlib.util
from collections.abc import Sequence

import msgspec

from fog_agent.daemon.run_in_child import run_module
from fog_common.errors import ConfigError

DOCS_HINT = "see `fogctl docs serve`"


def check_providers(configured: Sequence[str] | None) -> str:
    """Describe the working providers for `fog-agent check`.

    `configured` is the key `providers` of the agent's configuration. Raises ConfigError if one of those does not work.
    """
    if configured is not None and list(configured) == ["cpu"]:
        return "cpu, as configured"
    if importlib.util.find_spec("onnxruntime") is None:
        if configured:
            raise ConfigError(
                "providers: onnxruntime is not installed; "
                f"install a build with {configured[0]} ({DOCS_HINT}), or remove the key"
            )
        return "none: onnxruntime is not installed, so this node cannot serve"
    output, failure = run_module("fog_learning.serving.providers.survey", *(configured or ()))
    if failure and configured:
        raise ConfigError(f"providers: onnxruntime cannot be tried: {failure}; install it again ({DOCS_HINT})")
    if failure:
        return f"unknown: onnxruntime cannot be tried: {failure}"
    # The child's last line maps each accelerator to its error, which is empty if it works.
    error_by_provider = msgspec.json.decode(output.splitlines()[-1], type=dict[str, str])
    failures = "; ".join(f"{name} does not work: {reason}" for name, reason in error_by_provider.items() if reason)
    if failures and configured:
        raise ConfigError(f"providers: {failures}; correct that ({DOCS_HINT}), or take it off the list")
    if not error_by_provider:
        return f"cpu; this build of ONNX Runtime has no accelerator ({DOCS_HINT})"
    working = [name for name, reason in error_by_provider.items() if not reason]
    summary = ", ".join([*working, "cpu"])
    return f"{summary}; {failures}" if failures else summary
