"""Writes the owner's consent to alarms into the text of an agent.yaml. It only inserts, so comments and values stay."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Sequence
from typing import Any, Final

import yaml

from fog_common.config.editing import parse_mapping, to_flow_yaml
from fog_common.errors import ConfigError
from fog_common.wire.serving.alarms import CONSENT_LINE

HOW_TO_CONSENT: Final = f"add `{CONSENT_LINE}` under `policy`, and name who sees them in `policy.capture.labellers`"


def with_consent(text: str, operators: Sequence[str]) -> str:
    """Return a valid configuration with `policy.alarms`, and with these operators among the labellers.

    Raises:
        ConfigError: The text has a form in which that cannot be inserted.
    """
    settings = parse_mapping(text)
    policy = settings.get("policy") or {}
    capture = policy.get("capture") or {}
    known = capture.get("labellers") or []
    added = [name for name in dict.fromkeys(operators) if name not in known]
    alarms = parse_mapping(CONSENT_LINE) if policy.get("alarms") is None else {}
    wanted = policy | alarms | {"capture": capture | {"labellers": [*added, *known]}}
    with contextlib.suppress(ConfigError, yaml.YAMLError):
        if "policy" not in settings and not text.lstrip().startswith("{"):
            lines = [*text.splitlines(), "policy:", *(f"  {line}" for line in to_flow_yaml(wanted).splitlines())]
            text = "\n".join(lines) + "\n"
        else:
            additions = [{"capture": {"labellers": [name]}} for name in reversed(added)]
            for addition in filter(None, [*additions, alarms]):
                root = yaml.compose(text, yaml.SafeLoader)
                assert root is not None
                text = _insert(text, root, {"policy": addition})
        if parse_mapping(text) == settings | {"policy": wanted}:
            return text
    raise ConfigError(f"--alarms-for cannot edit this configuration; join without it, {HOW_TO_CONSENT}")


def _insert(text: str, node: yaml.Node, addition: Any) -> str:
    """Merge a mapping or list with a single entry into a node of the text. A new entry comes first."""
    start = node.start_mark.index
    if not isinstance(node, yaml.CollectionNode) or not node.value:
        return f"{text[:start].rstrip(' ')} {json.dumps(addition)}{text[node.end_mark.index :]}"
    if isinstance(node, yaml.MappingNode):
        for key, child in node.value:
            if key.value in addition:
                return _insert(text, child, addition[key.value])
    if node.flow_style:
        entry = yaml.safe_dump(addition, default_flow_style=True).strip()[1:-1]
        return f"{text[: start + 1]}{entry}, {text[start + 1 :]}"
    line = to_flow_yaml(addition) if isinstance(addition, dict) else yaml.safe_dump(addition)
    return text[:start] + line + " " * node.start_mark.column + text[start:]
