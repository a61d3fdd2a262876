"""Let PyYAML accept tabs wherever YAML allows them, which is everywhere but in the indentation."""

from __future__ import annotations

import re
from typing import Any, Final

import yaml

_LEADING_BLANKS: Final = re.compile(r"(?:^\ufeff?|(?<=\r))([ \t]+)(?=([^\r\n]*))", re.MULTILINE)
_COMMENT: Final = re.compile(r"(^|\s)#.*")
_KEY_OR_ITEM: Final = re.compile(r"^[-?](\s|$)|^[^\[{].*:(\s|$)")


class TabLoader(yaml.SafeLoader):
    """A safe loader whose scanner sees a space in place of each tab that only separates.

    The scanner decides with `peek`, and copies text with `prefix`. Tabs inside values are therefore kept, and so are
    all line numbers.
    """

    def __init__(self, text: str) -> None:
        self._in_quotes = False
        self._in_block_text = False
        self._leading_tabs: dict[int, float] = {}
        """For the position of each tab before a line's content, the indentation below which it only separates."""
        for match in _LEADING_BLANKS.finditer(text):
            if "\t" not in match[1]:
                continue
            content = _COMMENT.sub("", match[2])
            if not content:
                limit = float("inf")
            elif _KEY_OR_ITEM.search(content):
                limit = -1
            else:  # a value on a line of its own, which the spaces before the tab must indent
                limit = match[1].index("\t")
            self._leading_tabs.update(dict.fromkeys(range(*match.span(1)), limit))
        super().__init__(text)

    def peek(self, index: int = 0) -> str:
        character: str = super().peek(index)
        if character != "\t" or self._in_quotes:
            return character
        limit = self._leading_tabs.get(self.index + index)
        if limit is None or self.flow_level or (self.indent < limit and not self._in_block_text):
            return " "
        return character

    def scan_flow_scalar(self, style: str) -> Any:
        self._in_quotes = True
        token = super().scan_flow_scalar(style)
        self._in_quotes = False
        return token

    def scan_block_scalar(self, style: str) -> Any:
        self._in_block_text = True
        token = super().scan_block_scalar(style)
        self._in_block_text = False
        return token


def load_yaml(text: str) -> Any:
    """Parse text as `yaml.safe_load` does, but accept tabs. Raise `yaml.YAMLError` if it is not YAML."""
    return yaml.load(text, TabLoader)
