"""Finds all problems of a job file, using checks that stop at the first.

The checks are run repeatedly, each time without the keys that were at fault so far. A check whose key cannot be removed
is skipped. Both can cause errors that the original file does not have, so a later problem that may be such a side
effect is not reported until the user validates again.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from typing import Final

from fog_common.config import Document, KeyPath, format_key_path
from fog_common.errors import ConfigError

MAX_PROBLEMS: Final = 20
Check = Callable[[Document, Collection[str]], object]
"""A function that raises the first ConfigError of a document, skipping errors whose texts are among those given."""


def collect_all_problems(document: Document, first_error: ConfigError, check: Check) -> ConfigError:
    """Return one error with a line for each problem, in the order of the file.

    `document` is the parsed YAML file, for which `check` has raised `first_error`. That error is returned as it is if
    there is no other problem.
    """
    problems: list[_Problem] = []
    seen_messages: set[str] = set()
    reduced_document = document
    error = first_error
    while len(seen_messages) < MAX_PROBLEMS:
        # `others` are the further problems that the same check has found.
        new_errors = [candidate for candidate in (error, *error.others) if str(candidate) not in seen_messages]
        if not new_errors:
            break
        earlier_problems = list(problems)
        for problem in (_Problem(candidate, document) for candidate in new_errors):
            seen_messages.add(problem.text)
            if any(map(problem.duplicates, problems)) or any(map(problem.may_follow_from, earlier_problems)):
                continue
            problems.append(problem)
            if problem.is_removable:
                reduced_document = reduced_document.without_key(problem.key)
        try:
            check(reduced_document, seen_messages)
            break
        except ConfigError as next_error:
            error = next_error
        except Exception:  # a check crashed, because it relies on an earlier one that was skipped
            break
    if len(problems) == 1:
        return first_error
    in_file_order = sorted(problems[:MAX_PROBLEMS], key=lambda problem: document.line(problem.key) or 0)
    lines = [problem.text for problem in in_file_order]
    combined = ConfigError("\n".join(lines))
    combined.details = {"problems": lines}
    return combined


class _Problem:
    """An error, and what its text tells of the key at fault."""

    def __init__(self, error: ConfigError, document: Document) -> None:
        self.text = str(error)
        self.key = error.key
        self.reason = self.text.partition(f"{format_key_path(error.key)}: ")[2] or self.text
        if missing_key_match := re.search(r"key '([\w-]+)' is missing", self.text):
            section = () if error.key == ("key",) else error.key  # a top-level "key 'x' is missing" has this path
            self.key = (*section, missing_key_match[1])
        suggestion_match = re.search(r"unknown key, did you mean '([\w-]+)'", self.text)
        self.suggested_key: KeyPath = (*self.key[:-1], suggestion_match[1]) if suggestion_match else self.key
        self.is_unreadable = bool(missing_key_match or re.search(r"\bunknown\b|\bexpected\b.*\bgot\b", self.text))
        """The key is missing, unknown or has a wrong value, which is not so for a conflict between keys."""
        # Any top-level key counts as a section, except an unknown one that resembles no valid key ("unknown key;") and
        # does not hold a mapping.
        is_section = len(self.key) == 1 and (
            "unknown key;" not in self.text or isinstance(document.root.get(str(self.key[0])), dict)
        )
        self.is_fundamental = self.is_unreadable and (is_section or self.suggested_key[-1:] == ("name",))
        """A whole section cannot be read, or the name that decides what the section means."""
        # The sections `method` and `learner` (the user's training code) and every `name` stay, because they decide what
        # other keys mean.
        self.is_removable = self.key not in ((), ("method",), ("learner",)) and self.key[-1] != "name"
        self.is_in_file = document.without_key(self.key).root != document.root if self.key else False

    def duplicates(self, other: _Problem) -> bool:
        return bool(self.key) and self.key in (other.key, other.suggested_key)

    def may_follow_from(self, cause: _Problem) -> bool:
        """Whether this problem may come only from the earlier one, or from taking out its key."""
        if cause.is_unreadable and not self.is_unreadable and (cause.is_fundamental or not self.is_in_file):
            return True
        if cause.is_fundamental and not self.is_in_file:
            return True
        return any(self._overlaps(key) or self._mentions(key) for key in (cause.key, cause.suggested_key) if key)

    def _overlaps(self, key: KeyPath) -> bool:
        return bool(self.key) and (self.key[: len(key)] == key or key[: len(self.key)] == self.key)

    def _mentions(self, key: KeyPath) -> bool:
        """Whether the reason uses the key's last name as a key: after a dot or a quote, or before a colon or a dot."""
        name = re.escape(next(part for part in reversed(key) if isinstance(part, str)))
        return re.search(rf"[.`']{name}\b|\b{name}(:|\.\w)", self.reason) is not None
