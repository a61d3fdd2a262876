"""New values for some keys of a configuration file. Text in, text out, so that other keys and comments of people stay."""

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
    """The file's content; {} for one of comments alone. ConfigError."""
    return compose(text, source).root if re.search(r"^\s*[^#\s]", text, re.MULTILINE) else {}


def to_flow_yaml(sections: Mapping[str, Any]) -> str:
    """One line of YAML for each key."""
    return "".join(
        yaml.safe_dump([{key: value}], default_flow_style=True, sort_keys=False, width=10_000)[2:-3] + "\n"
        for key, value in sections.items()
    )


def replace_keys(text: str, sections: Mapping[str, Any]) -> str:
    """The file with these keys of its top level: each in the place of the old one, a new one behind the one before it. ConfigError for a text
    that is not a configuration. A file that would not read back as meant, such as one in JSON, is written anew without its comments."""
    expected_content = {**parse_mapping(text), **sections}
    insert_offset = len(text := text.rstrip("\n") + "\n" if text else "")
    for key, value in sections.items():
        old_match = re.search(rf"^{key}:.*\n(?:\n*[ \t}}].*\n)*", text, re.MULTILINE)
        start, end = old_match.span() if old_match else (insert_offset, insert_offset)
        line = to_flow_yaml({key: value})
        text, insert_offset = text[:start] + line + text[end:], start + len(line)
    with contextlib.suppress(ConfigError):
        if parse_mapping(text) == expected_content:
            return text
    return "".join(f"{key}: {json.dumps(value, ensure_ascii=False)}\n" for key, value in expected_content.items())
