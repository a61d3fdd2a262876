"""`fogctl device` manages devices, which run no agent and query served models with plain MQTT messages.

The coordinator records which devices have the right `infer`, that is, may send such requests, and passes that on to the
serving nodes. The MQTT topics of a device contain its site.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final

import typer

from fog_common.ids import validate_id
from fog_common.wire import topics
from fog_common.wire.api.devices import DeviceList
from fog_common.wire.api.requests import AddDevices, ListDevices, RevokeDevices
from fogctl.session import Session, command, option

MAX_DEVICES_NAMED: Final = 5

app = typer.Typer(
    no_args_is_help=True, help="Manage devices, which send requests to served models as plain MQTT messages."
)
DeviceNamesArgument = Annotated[
    list[str], typer.Argument(metavar="NAME...", help="User names of the devices at the broker.")
]


@command(app, "add")
def add(
    session: Session,
    names: DeviceNamesArgument,
    site: str = option("home", "Site of the devices. Replies go to their inboxes at this site.", "SITE"),
) -> None:
    """Give devices the right `infer`.

    Each device also needs a user at the broker, which `fogctl broker init --device NAME` creates.
    """
    request = AddDevices(_validate_names(names), validate_id(site, "--site"))
    with session.client() as client:
        reply = client.ask(request)
        fleet = client.settings.fleet
    user = names[0] if len(reply.devices) == 1 else "NAME"
    session.out.result(
        reply,
        [
            f"{_device_names_text(reply)}: may send requests, at site {site}",
            *topic_lines(fleet, user, site),
            *_offline_lines(reply),
        ],
        wrap=False,
    )


@command(app, "revoke")
def revoke(session: Session, names: DeviceNamesArgument) -> None:
    """Take the right `infer` away from devices.

    A broker that was set up by `fogctl broker init` also blocks them until `fogctl device add` is run again.
    """
    reply = session.ask(RevokeDevices(_validate_names(names)))
    session.out.result(reply, [f"{_device_names_text(reply)}: revoked", *_offline_lines(reply)])


@command(app, "list")
def list_(session: Session) -> None:
    """List all devices, and the nodes that have the right `infer`."""
    reply = session.ask(ListDevices())
    rows = [
        (device.name, device.site, "node" if device.node else "device", "yes" if device.infer else "revoked")
        for device in reply.devices
    ]
    session.out.table(
        reply,
        ("name", "site", "kind", "may send requests"),
        rows,
        "no devices yet: `fogctl device add NAME --site SITE`",
    )


def topic_lines(fleet: str, user: str, site: str) -> list[str]:
    """Return lines that show the topics to which a device subscribes and publishes.

    A request goes to the inbox, an MQTT topic, of a serving node at the device's own site or at another one. NODE,
    MODEL and SITE are placeholders for the user to fill in.
    """
    same_site_topic, other_site_topic = (
        topics.inbox(fleet, node_site, "NODE", user, site, topics.infer_kind("MODEL")) for node_site in (site, "SITE")
    )
    return [
        f"  subscribe  {topics.answer_filter(fleet, site, user, 'MODEL')}",
        f"  publish    {same_site_topic}",
        f"  other site {other_site_topic}",
    ]


def _validate_names(names: Sequence[str]) -> tuple[str, ...]:
    return tuple(validate_id(name, "device") for name in names)


def _device_names_text(reply: DeviceList) -> str:
    if len(reply.devices) > MAX_DEVICES_NAMED:
        return f"{len(reply.devices)} devices"
    return ", ".join(device.name for device in reply.devices)


def _offline_lines(reply: DeviceList) -> list[str]:
    """Return a line on the serving nodes that are offline and have not received the change yet, if there are any."""
    return [f"offline, and updated when they return: {', '.join(reply.unreached)}"] if reply.unreached else []
