"""The table that tells serving nodes which users of the broker may send inference requests.

Most of these users are devices, which run no agent. The table gives each user's site, which is part of the MQTT topic
for answers. The coordinator hashes the users into pages of text. A node therefore holds only a few bytes per user, and
is sent only the pages that have changed. Architecture decision record 34 gives the reasons.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Annotated, Final

import msgspec
from blake3 import blake3
from msgspec import Meta, Struct, field

from fog_common.errors import WireError
from fog_common.grouping import grouped
from fog_common.ids import is_id
from fog_common.wire.types import HashOrNone, NonNegativeInt

PAGE_COUNT: Final = 256


class DeviceTable(Struct, frozen=True, omit_defaults=True):
    """The users that may send inference requests, or a change to an earlier table of them."""

    digest: HashOrNone = ""
    """The digest of the full table. It is empty for an empty table."""
    pages: Annotated[dict[NonNegativeInt, Annotated[str, Meta(max_length=1_000_000)]], Meta(max_length=PAGE_COUNT)] = {}
    """The text of each page by its number, with `,USER:SITE` for each of its users."""
    base_digest: HashOrNone = field(default="", name="base")
    """If not empty, this is a delta, whose pages replace those of the table with this digest."""

    @classmethod
    def of(cls, sites: Mapping[str, str]) -> DeviceTable:
        """Build the table from the site of each user."""
        entries = grouped((_page_number(user), f",{user}:{sites[user]}") for user in sorted(sites))
        pages = {page_number: "".join(page) for page_number, page in entries.items()}
        return cls(str(blake3(msgspec.msgpack.encode(pages)).hexdigest()), pages) if pages else cls()

    def site_of(self, user: str) -> str:
        """Return a user's site, or the empty string if the table lacks the user. `user` may be untrusted text."""
        if not is_id(user):
            return ""
        page = self.pages.get(_page_number(user), "")
        _, _, text_after_user = page.partition(f",{user}:")
        site, _, _ = text_after_user.partition(",")
        return site if is_id(site) else ""

    def delta_since(self, previous: DeviceTable | None) -> DeviceTable:
        """Return what to send to a node that has the table `previous`. Pass None if its table is unknown."""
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
        """Return the full table after an update from the coordinator.

        Raises:
            WireError: The update is a delta against another table than this one.
        """
        if update is None or update.digest == self.digest:
            return self
        if not update.base_digest:
            return update
        if update.base_digest != self.digest:
            raise WireError("the change is of a table of devices that this node does not have")
        merged_pages = self.pages | update.pages
        return DeviceTable(update.digest, {page_number: page for page_number, page in merged_pages.items() if page})


def _page_number(user: str) -> int:
    return zlib.crc32(user.encode()) % PAGE_COUNT
