"""Changes some keys in the text of a YAML configuration file, and keeps its other keys and its comments."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Mapping
from typing import Any

import yaml

from fog_common.config import compose
from fog_common.errors import ConfigError


def parse_mapping(text: str, source: str = "text") -> dict[str, Any]:
    """Return the top-level mapping of the YAML text, which is empty if it has only comments.

    Raise ConfigError if it is invalid. `source` names the text in that error.
    """
    return compose(text, source).root if re.search(r"^\s*[^#\s]", text, re.MULTILINE) else {}


def to_flow_yaml(sections: Mapping[str, Any]) -> str:
    """Return one line of YAML for each key."""
    lines = []
    for key, value in sections.items():
        one_item_list = yaml.safe_dump([{key: value}], default_flow_style=True, sort_keys=False, width=10_000)
        lines.append(one_item_list[2:-3] + "\n")  # without the "[{" before it and the "}]\n" after it
    return "".join(lines)


def replace_keys(text: str, sections: Mapping[str, Any]) -> str:
    """Return the text of a file with new values for some of its top-level keys.

    An existing key is replaced in place. A new key goes after the one that precedes it in `sections`, or else at the
    end. If the result would not read back as intended, as with a JSON file, the whole file is rewritten without its
    comments.

    Raises:
        ConfigError: The text is not a configuration.
    """
    expected_content = {**parse_mapping(text), **sections}
    text = text.rstrip("\n") + "\n" if text else ""
    insert_offset = len(text)
    for key, value in sections.items():
        # The key's line, and the following lines that are indented or begin with a closing brace.
        old_match = re.search(rf"^{key}:.*\n(?:\n*[ \t}}].*\n)*", text, re.MULTILINE)
        start, end = old_match.span() if old_match else (insert_offset, insert_offset)
        line = to_flow_yaml({key: value})
        text = text[:start] + line + text[end:]
        insert_offset = start + len(line)
    with contextlib.suppress(ConfigError):
        if parse_mapping(text) == expected_content:
            return text
    return "".join(f"{key}: {json.dumps(value, ensure_ascii=False)}\n" for key, value in expected_content.items())
