"""The users with the right `infer` and their sites, as the nodes that serve know them (ADR 34).

The table is text in pages, so that a node holds a few bytes for a user, and is sent only the pages that have changed.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Annotated, Final

import msgspec
from blake3 import blake3
from msgspec import Meta, Struct, field

from fog_common.errors import WireError
from fog_common.ids import is_id
from fog_common.wire.types import HashOrNone, NonNegativeInt

PAGE_COUNT: Final = 256


class DeviceTable(Struct, frozen=True, omit_defaults=True):
    digest: HashOrNone = ""
    """Of the whole table; '' for the empty one."""
    pages: Annotated[dict[NonNegativeInt, Annotated[str, Meta(max_length=1_000_000)]], Meta(max_length=PAGE_COUNT)] = {}
    """Number -> `,USER:SITE` for each of its users."""
    base_digest: HashOrNone = field(default="", name="base")
    """Not '': these pages replace those of the table with that digest."""

    @classmethod
    def of(cls, sites: Mapping[str, str]) -> DeviceTable:
        """sites: user -> site."""
        entries: dict[int, list[str]] = {}
        for user in sorted(sites):
            entries.setdefault(_page_number(user), []).append(f",{user}:{sites[user]}")
        pages = {page_number: "".join(page) for page_number, page in entries.items()}
        return cls(str(blake3(msgspec.msgpack.encode(pages)).hexdigest()), pages) if pages else cls()

    def site_of(self, user: str) -> str:
        """'' for a user without the right. user: any text."""
        if not is_id(user):
            return ""
        site = self.pages.get(_page_number(user), "").partition(f",{user}:")[2].partition(",")[0]
        return site if is_id(site) else ""

    def delta_since(self, previous: DeviceTable | None) -> DeviceTable:
        """The table for a node that has `previous`; None: it may have any."""
        if previous is None or not previous.digest:
            return self
        page_numbers = () if previous.digest == self.digest else sorted(self.pages.keys() | previous.pages.keys())
        changed = {
            page_number: page
            for page_number in page_numbers
            if (page := self.pages.get(page_number, "")) != previous.pages.get(page_number, "")
        }
        return DeviceTable(self.digest, changed, previous.digest)

    def apply_update(self, update: DeviceTable | None) -> DeviceTable:
        """The whole table after a Desired. WireError if that changes another table than this one."""
        if update is None or update.digest == self.digest:
            return self
        if not update.base_digest:
            return update
        if update.base_digest != self.digest:
            raise WireError("the change is of a table of devices that this node does not have")
        return DeviceTable(
            update.digest, {page_number: page for page_number, page in (self.pages | update.pages).items() if page}
        )


def _page_number(user: str) -> int:
    return zlib.crc32(user.encode()) % PAGE_COUNT
