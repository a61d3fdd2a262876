"""What the coordinator's disk allows at present. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from fog_common.errors import Refused
from fog_common.wire.api.requests import ApiRequest, OpenInference, Ping


@dataclass(frozen=True, slots=True)
class DiskStatus:
    """Set by the shell."""

    problem: str | None = None
    """What cannot be stored, where, and what to do; None if all is well."""
    writable: bool = True
    """False: the journal takes nothing, so the core decides nothing (fog_coordinator.messaging.read_only)."""
    readable: bool = True
    """False: the core has not got the journal's rows, and knows no job."""

    def check_request(self, request_type: type[ApiRequest[Any]]) -> None:
        """Refused if such a question cannot be answered now. Admitting a user to inference changes a job's table."""
        if (
            not self.writable
            and request_type is not Ping
            and (request_type.required_role != "read" or request_type is OpenInference or not self.readable)
        ):
            raise Refused(f"{request_type.command} was not done: {self.problem}")
