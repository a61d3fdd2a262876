"""The execution providers that work on this node. A child process tries them, because the agent imports neither numpy nor onnxruntime."""

from __future__ import annotations

import importlib.util
from collections.abc import Sequence

import msgspec

from fog_agent.daemon.node.run_in_child import run_module
from fog_common.errors import ConfigError

ADVICE = "see `fogctl docs serve`"


def providers_text(named: Sequence[str] | None) -> str:
    """For `fog-agent check`. named: in the agent's file. ConfigError if one of these does not work."""
    if named is not None and list(named) == ["cpu"]:
        return "cpu, as configured"
    if importlib.util.find_spec("onnxruntime") is None:
        if named:
            raise ConfigError(f"providers: onnxruntime is not installed; install a build with {named[0]} ({ADVICE}), or remove the key")
        return "none: onnxruntime is not installed, so this node cannot serve"
    output, failure = run_module("fog_learning.serving.providers.survey", *(named or ()))
    if failure and named:
        raise ConfigError(f"providers: onnxruntime cannot be tried: {failure}; install it again ({ADVICE})")
    if failure:
        return f"unknown: onnxruntime cannot be tried: {failure}"
    found = msgspec.json.decode(output.splitlines()[-1], type=dict[str, str])
    broken = "; ".join(f"{name} does not work: {why}" for name, why in found.items() if why)
    if broken and named:
        raise ConfigError(f"providers: {broken}; correct that ({ADVICE}), or take it off the list")
    if not found:
        return f"cpu; this build of ONNX Runtime has no accelerator ({ADVICE})"
    return "; ".join(filter(None, [", ".join([*(name for name, why in found.items() if not why), "cpu"]), broken]))
