"""What is wrong with a data set. Both `fog_learning.data` and the reader of tables below it raise these."""

from __future__ import annotations

from typing import Final

from fog_common.disclosure import Problem, without_values
from fog_common.errors import ConfigError

UNREADABLE_MESSAGE: Final = "a file cannot be read; check that it is complete, and that the agent's user may read it"


class DataError(ConfigError):
    """A data set is missing or malformed; the text names the places searched and the content found.

    Args:
        text: The whole message. Write each value with `!r`, or as a number, so that it is removed where it would travel unsealed.
            For a value that is written otherwise, pass a `Problem`, which keeps its own forms.
        fault: All that a node with private rows reports: the column, the kind of fault and the remedy, but no value, place or file name.
    """

    def __init__(self, text: str, public_message: str = "its files cannot be used as they are") -> None:
        problem = text if isinstance(text, Problem) else Problem(text, public_message, without_values(_printable(text)))
        super().__init__(Problem(_printable(problem), _printable(problem.public), _printable(problem.unsealed)))


class NoData(DataError):
    """This node has no such data set."""


class Unclear(DataError):
    """The files can be read in several ways, of which the job must name one."""


def _printable(text: str) -> str:
    """Names in files may hold anything."""
    return "".join(character if character.isprintable() else "?" for character in text)
