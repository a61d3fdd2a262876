"""Finds all problems of a job file with checks that stop at the first.

The checks run again and again, each time without the keys at fault so far. A check whose key cannot be taken out is passed over. Both may cause
problems that the file does not have, so in doubt a later problem is left for the next run.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from typing import Final

from fog_common.config import Document, Path, dotted
from fog_common.errors import ConfigError

MAX_PROBLEMS: Final = 20
Check = Callable[[Document, Collection[str]], object]
"""Raises the first ConfigError of a document, except that it passes over checks whose errors have one of the given texts."""


def all_problems(document: Document, first: ConfigError, check: Check) -> ConfigError:
    """Return one error with a line for each problem, in the order of the file. It is `first` if there is no other."""
    found: list[_Problem] = []
    seen: set[str] = set()
    rest, error = document, first
    while len(seen) < MAX_PROBLEMS and (new := [each for each in (error, *error.others) if str(each) not in seen]):
        earlier = list(found)
        for problem in (_Problem(each, document) for each in new):
            seen.add(problem.text)
            if not any(map(problem.repeats, found)) and not any(map(problem.may_follow, earlier)):
                found.append(problem)
                rest = rest.without(problem.key) if problem.is_removable else rest
        try:
            check(rest, seen)
            break
        except ConfigError as next_error:
            error = next_error
        except Exception:  # a check has relied on one that was passed over
            break
    if len(found) == 1:
        return first
    lines = [problem.text for problem in sorted(found[:MAX_PROBLEMS], key=lambda problem: document.line(problem.key) or 0)]
    combined = ConfigError("\n".join(lines))
    combined.details = {"problems": lines}
    return combined


class _Problem:
    """An error, and what its text tells of the key at fault."""

    def __init__(self, error: ConfigError, document: Document) -> None:
        self.text, self.key = str(error), error.key
        self.reason = self.text.partition(f"{dotted(error.key)}: ")[2] or self.text
        if missing := re.search(r"key '([\w-]+)' is missing", self.text):
            section = () if error.key == ("key",) else error.key  # at the top level, the text begins with that word
            self.key = (*section, missing[1])
        meant = re.search(r"unknown key, did you mean '([\w-]+)'", self.text)
        self.meant: Path = (*self.key[:-1], meant[1]) if meant else self.key
        self.is_unreadable = bool(missing or re.search(r"\bunknown\b|\bexpected\b.*\bgot\b", self.text))
        """The key is missing, unknown or has a wrong value, which is not so for a conflict between keys."""
        is_section = len(self.key) == 1 and ("unknown key;" not in self.text or isinstance(document.root.get(str(self.key[0])), dict))
        self.is_fundamental = self.is_unreadable and (is_section or self.meant[-1:] == ("name",))
        """A whole section cannot be read, or the name that decides what the section means."""
        self.is_removable = self.key not in ((), ("method",), ("learner",)) and self.key[-1] != "name"
        self.is_written = document.without(self.key).root != document.root if self.key else False

    def repeats(self, other: _Problem) -> bool:
        return bool(self.key) and self.key in (other.key, other.meant)

    def may_follow(self, cause: _Problem) -> bool:
        """Whether this problem may come only from the earlier one, or from taking out its key."""
        if cause.is_unreadable and not self.is_unreadable and (cause.is_fundamental or not self.is_written):
            return True
        if cause.is_fundamental and not self.is_written:
            return True
        return any(self._overlaps(key) or self._names(key) for key in (cause.key, cause.meant) if key)

    def _overlaps(self, key: Path) -> bool:
        return bool(self.key) and (self.key[: len(key)] == key or key[: len(self.key)] == self.key)

    def _names(self, key: Path) -> bool:
        name = re.escape(next(part for part in reversed(key) if isinstance(part, str)))
        return re.search(rf"[.`']{name}\b|\b{name}(:|\.\w)", self.reason) is not None
