"""Whether the coordinator can read and write its journal, and so which API requests it can answer."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from fog_common.errors import Refused
from fog_common.wire.api.requests import ApiRequest, OpenInference, Ping, RevokeNode, RevokeOperators
from fog_common.wire.text import format_list


@dataclass(frozen=True, slots=True)
class DiskStatus:
    """The health of the coordinator's storage, as its I/O layer reports it to its core, the decision logic."""

    problem: str | None = None
    """What cannot be stored, where, and what to do about it. It is None if all is well."""
    writable: bool = True
    """If False, the journal takes no writes and the core decides nothing (see `messaging.read_only`)."""
    readable: bool = True
    """If False, the journal could not be loaded and the core knows no job."""

    def check_request(self, request_type: type[ApiRequest[Any]]) -> None:
        """Raise `Refused` if a request of this type cannot be answered with the storage in this state.

        `OpenInference` lets a user send requests to a served model. It counts as a write, because the user is added to
        the job's stored state. So does any request whose `required_role`, the permission that it needs, is not "read".
        Only a revocation cannot wait, and its handler does what is possible without the journal.
        """
        if self.writable or request_type is Ping or (request_type in (RevokeNode, RevokeOperators) and self.readable):
            return
        needs_write = request_type.required_role != "read" or request_type is OpenInference
        if needs_write or not self.readable:
            raise Refused(f"{request_type.command} was not done: {self.problem}")

    def unstored_revocation_error(self, names: list[str]) -> Refused:
        return Refused(
            f"the coordinator refuses {format_list(names)} from now on, but cannot store that or tell the nodes: "
            f"{self.problem}. It does both as soon as it can, unless it restarts first, so repeat this command then"
        )
