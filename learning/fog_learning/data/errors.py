"""What is wrong with a data set. Both `fog_learning.data` and the reader of tables below it raise these."""

from __future__ import annotations

from fog_common.errors import ConfigError


class DataError(ConfigError):
    """A data set is missing or malformed; the text names the places searched and the content found."""

    def __init__(self, text: str) -> None:
        super().__init__("".join(sign if sign.isprintable() else "?" for sign in text))  # names in files may hold anything


class NoData(DataError):
    """This node has no such data set."""


class Unclear(DataError):
    """The files can be read in several ways, of which the job must name one."""
