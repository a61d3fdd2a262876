"""Controls how much of an error's text may leave the node on which it happened (ADR 75).

An error's text may quote a row of the node's data. A private job, one that promises not to reveal those rows, therefore
withholds the text, unless the code that raises the error declares what may leave:

    raise ConfigError(public(f"layer {name} is not supported"))
    raise OpError(Problem(f"label {label} is too large", public="a label is too large"))

The declaration is attached to the string. `problem_of`, `wrap_problem` and `join_problems` preserve it. `str` and
f-strings drop it, so that more is withheld. This module does no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from errno import errorcode
from typing import Final

from fog_common.errors import FogError, Refused

WITHHELD_TEXT: Final = "an error whose text may quote private rows"
RUN_CHECK_HINT: Final = "run `fog-agent check` on the node for the details"
PUBLIC_PREFIX: Final = "privacy.dp:"
"""The start of texts that explain a rule of differential privacy. They count as public, so they must quote no rows."""

_QUOTED: Final = re.compile(r"""(?<!\w)b?['"].*['"]""")
_NUMBER: Final = re.compile(
    # A number after a space, unless it is a position ("line 7"), a size ("has 7", "more than 7") or in "since 1970".
    r"(?<=\s)(?<!line )(?<!row )(?<!column )(?<!has )(?<!than )(?!(?<=since )1970)"
    r"[+-]?\.?\d[\d.e+-]*(?![\d.e+-])"
    # Nor does it match a count such as "7 fields", or the start of a word or path.
    r"(?! (?:fields|files|columns))(?![\w/])"
)
"""Matches a number that is neither a position in a file nor a size."""
_DECIMAL_MARK_REMEDY: Final = " to '.' or ','"
"""The end of the error that asks the user to set a table's decimal mark. Its quotes hold no data and stay as is."""


class Problem(str):
    """The full text of an error, together with two redacted forms that may leave the node."""

    public: str
    """The form that reveals nothing about the rows, except their number and the names of their columns."""
    unsealed: str
    """The form that may travel unsealed, that is without end-to-end encryption, in a job that is not private.

    It quotes no value, but may name a file and a line. It defaults to `public`.
    """

    def __new__(cls, text: str, public: str = WITHHELD_TEXT, unsealed: str | None = None) -> Problem:
        problem = super().__new__(cls, text)
        problem.public = public
        problem.unsealed = public if unsealed is None else unsealed
        return problem


def public(text: str) -> Problem:
    """Declare that a text holds nothing from the rows. A Problem keeps its own declaration."""
    return text if isinstance(text, Problem) else Problem(text, text)


def as_problem(text: str) -> Problem:
    """Convert an error text written by foglearn into a `Problem`.

    A text without a declaration is assumed to quote no value, but is not public.
    """
    if isinstance(text, Problem):
        return text
    return public(text) if text.startswith(PUBLIC_PREFIX) else Problem(text, unsealed=text)


def problem_of(error: BaseException, *, reads_rows: bool = True) -> Problem:
    """Return the text of an error together with its redacted forms.

    If the exception is not one of foglearn's, only its type may leave the node. The texts of an ImportError and of
    `Refused` (a policy or a missing permission forbids a request) are public.

    Args:
        reads_rows: False if the code that raised it has no access to rows. A text without a declaration is then public.
    """
    if len(error.args) == 1 and isinstance(error.args[0], Problem):
        return error.args[0]
    text = str(error)
    type_name = type(error).__name__
    if not reads_rows or isinstance(error, Refused | ImportError):
        return public(text)
    if isinstance(error, FogError):
        return as_problem(text)
    if isinstance(error, OSError) and (code := errorcode.get(error.errno or 0)):
        return Problem(text, f"{type_name} ({code})")
    if "out of memory" in text or "allocate memory" in text:
        return Problem(text, f"{type_name} (out of memory)")
    return Problem(text, type_name)


def problem_with_type_name(error: BaseException) -> Problem:
    """Return `problem_of(error)` with the exception's type before the text. Use it for third-party exceptions."""
    problem = problem_of(error)
    text = f"{type(error).__name__}: {problem}" if problem else type(error).__name__
    return public(text) if problem.public == problem else Problem(text, problem.public)


def wrap_problem(prefix: str, text: str, suffix: str = "") -> Problem:
    """Add a public prefix and suffix to the full text and to each of its redacted forms."""
    problem = as_problem(text)
    return Problem(*(f"{prefix}{form}{suffix}" for form in (problem, problem.public, problem.unsealed)))


def join_problems(texts: Iterable[str]) -> Problem:
    """Join several error texts with semicolons, and their redacted forms likewise."""
    problems = [as_problem(text) for text in texts]
    return Problem(
        "; ".join(problems),
        "; ".join(problem.public for problem in problems),
        "; ".join(problem.unsealed for problem in problems),
    )


def mask_quoted(text: str) -> str:
    """Mask everything from the first quotation mark to the last."""
    return _QUOTED.sub("'…'", text)


def without_values(text: str) -> str:
    """Mask quoted strings and numbers in a data reader's error message, but keep file positions and sizes."""
    message = text.removesuffix(_DECIMAL_MARK_REMEDY)
    return _NUMBER.sub("…", mask_quoted(message)) + text[len(message) :]
