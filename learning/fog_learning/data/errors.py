"""The errors raised for unusable data sets, both by `fog_learning.data` and by its table reader.

A message may quote private data, so each error carries a `Problem`: a string with two redacted forms attached. Its
`unsealed` form quotes no values and may travel unencrypted. Its `public` form also omits file names and positions, and
is all that a node with private data reports.
"""

from __future__ import annotations

from typing import Final

from fog_common.disclosure import Problem, without_values
from fog_common.errors import ConfigError

UNREADABLE_MESSAGE: Final = "a file cannot be read; check that it is complete, and that the agent's user may read it"


class DataError(ConfigError):
    """A data set is missing or malformed. The message says where the loader looked and what it found.

    Args:
        text: The full message. Format each data value with `!r` or as a number, so that it can be redacted before the
            message travels unencrypted. If a value must be formatted otherwise, pass a `Problem` with its own redacted
            forms.
        public_message: What a node with private rows reports instead. It may name the column, the kind of fault and the
            remedy, but no value, position or file name.
    """

    def __init__(self, text: str, public_message: str = "its files cannot be used as they are") -> None:
        problem = text if isinstance(text, Problem) else Problem(text, public_message, without_values(_printable(text)))
        super().__init__(Problem(_printable(problem), _printable(problem.public), _printable(problem.unsealed)))


class NoData(DataError):
    """This node has no such data set."""


class AmbiguousDataError(DataError):
    """The files can be read in several ways, and the job must say which one is meant."""


class NoClassFolders(AmbiguousDataError):
    """The files are not sorted into classes, so only a job that needs no labels can use them."""


def _printable(text: str) -> str:
    """Replace unprintable characters, since names from files may contain anything."""
    return "".join(character if character.isprintable() else "?" for character in text)
