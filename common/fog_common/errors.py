"""The hierarchy of foglearn's errors.

An error's message gives the values involved and says what to do. A fault of a peer (any other program on the network)
has a different type from a local one. A command that ends with an error exits with the code shown here.

FogError
├── ConfigError      a file or option of the user is wrong          (exit 2)
│   └── FormatError  stored data of an unknown version (fog_common.compat.formats)
├── Unreachable      broker or coordinator cannot be reached        (exit 3)
├── Refused          policy or permission                           (exit 4)
├── TimedOut         a time limit expired while waiting             (exit 5)
├── JobFailed        the job itself failed                          (exit 1)
├── OpError          a tensor computation (an "op"), such as training, failed
└── WireError        a peer sent something we must not act on: counted and dropped, never fatal
    └── TooLarge     a payload over a limit
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


class FogError(Exception):
    """The base class of all errors that foglearn raises on purpose."""

    exit_code = 1


class ConfigError(FogError):
    """A file, key or option is wrong. The message names the place and what is allowed."""

    exit_code = 2
    key: tuple[str | int, ...] = ()
    """The path of keys and list indices to the faulty value in the file, if it is known."""
    others: tuple[ConfigError, ...] = ()
    """Further problems that the same check has found."""
    details: dict[str, list[str]]
    """Set only if the error reports several problems. The key `problems` then has the text of each."""


def raise_first(errors: list[ConfigError]) -> None:
    """Raise the first of these errors, if there is one, with the rest as its `others`."""
    if errors:
        errors[0].others = tuple(errors[1:])
        raise errors[0]


class Unreachable(FogError):
    """The broker or the coordinator does not answer."""

    exit_code = 3


class Refused(FogError):
    """A policy or a missing permission forbids the request."""

    exit_code = 4
    may_pass = False
    """Whether the cause may be a broker's access list that is wrong only for the moment."""


class TimedOut(FogError):
    """A time limit expired while waiting."""

    exit_code = 5


class StillPlanning(TimedOut):
    """The coordinator searches for a plan in the background. The same question will have an answer later."""

    def __init__(self) -> None:
        super().__init__("the coordinator is still searching for a plan")


class JobFailed(FogError):
    """A job ended without its result."""

    exit_code = 1


class OpError(FogError):
    """An op failed. The code that requested it is told by an `OpFailed` event."""


class WireError(FogError):
    """A peer sent something that must not be acted on. The message is counted and dropped, and the process goes on.

    `reason` is a short label under which the dropped message is counted.
    """

    reason = "malformed"

    def __init__(self, message: str, reason: str | None = None) -> None:
        super().__init__(message)
        if reason is not None:
            self.reason = reason


class TooLarge(WireError):
    """A payload exceeds a limit. It is refused before anything is allocated or sent."""

    reason = "too_large"

    def __init__(self, size_bytes: int, limit_bytes: int, subject: str = "payload", unit: str = " B") -> None:
        """Describe the excess. Pass an empty `unit` if the limit is on a count and not on bytes."""
        super().__init__(
            f"{subject} is {size_bytes}{unit}, limit {limit_bytes}{unit}; raise the limit or send less at a time"
        )
        self.size_bytes = size_bytes
        self.limit_bytes = limit_bytes


@contextmanager
def explain_os_error(subject: str, advice: str = "") -> Iterator[None]:
    """Turn an OSError in the block into a ConfigError that reads "SUBJECT: the system's reason; ADVICE"."""
    try:
        yield
    except OSError as error:
        raise ConfigError(f"{subject}: {error.strerror or error}{advice and f'; {advice}'}") from None
