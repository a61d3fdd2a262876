"""The users with the right `infer` and their sites, as the nodes that serve know them (ADR 34).

The table is text in pages, so that a node holds a few bytes for a user, and is sent only the pages that have changed.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Annotated, Final

import msgspec
from blake3 import blake3
from msgspec import Meta, Struct

from fog_common.errors import WireError
from fog_common.ids import is_id
from fog_common.wire.types import HashOrNone, Whole

PAGES: Final = 256


class DeviceTable(Struct, frozen=True, omit_defaults=True):
    digest: HashOrNone = ""
    """Of the whole table; '' for the empty one."""
    pages: Annotated[dict[Whole, Annotated[str, Meta(max_length=1_000_000)]], Meta(max_length=PAGES)] = {}
    """Number -> `,USER:SITE` for each of its users."""
    base: HashOrNone = ""
    """Not '': these pages replace those of the table with that digest."""

    @classmethod
    def of(cls, sites: Mapping[str, str]) -> DeviceTable:
        """sites: user -> site."""
        entries: dict[int, list[str]] = {}
        for user in sorted(sites):
            entries.setdefault(_page(user), []).append(f",{user}:{sites[user]}")
        pages = {number: "".join(page) for number, page in entries.items()}
        return cls(str(blake3(msgspec.msgpack.encode(pages)).hexdigest()), pages) if pages else cls()

    def site_of(self, user: str) -> str:
        """'' for a user without the right. user: any text."""
        if not is_id(user):
            return ""
        site = self.pages.get(_page(user), "").partition(f",{user}:")[2].partition(",")[0]
        return site if is_id(site) else ""

    def since(self, known: DeviceTable | None) -> DeviceTable:
        """The table for a node that has `known`; None: it may have any."""
        if known is None or not known.digest:
            return self
        numbers = () if known.digest == self.digest else sorted(self.pages.keys() | known.pages.keys())
        changed = {number: page for number in numbers if (page := self.pages.get(number, "")) != known.pages.get(number, "")}
        return DeviceTable(self.digest, changed, known.digest)

    def updated(self, told: DeviceTable | None) -> DeviceTable:
        """The whole table after a Desired. WireError if that changes another table than this one."""
        if told is None or told.digest == self.digest:
            return self
        if not told.base:
            return told
        if told.base != self.digest:
            raise WireError("the change is of a table of devices that this node does not have")
        return DeviceTable(told.digest, {number: page for number, page in (self.pages | told.pages).items() if page})


def _page(user: str) -> int:
    return zlib.crc32(user.encode()) % PAGES
