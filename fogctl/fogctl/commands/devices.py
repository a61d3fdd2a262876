"""`fogctl device`: say who may ask served models by plain MQTT messages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import typer

from fog_common.ids import checked_id
from fog_common.wire import topics
from fog_common.wire.api.devices import DeviceList
from fog_common.wire.api.requests import AddDevices, ListDevices, RevokeDevices
from fogctl.session import Session, command

app = typer.Typer(no_args_is_help=True, help="Manage devices, which send requests to served models as plain MQTT messages.")
DeviceNames = Annotated[list[str], typer.Argument(metavar="NAME...", help="User names of the devices at the broker.")]


@command(app, "add")
def add(
    session: Session,
    names: DeviceNames,
    site: Annotated[str, typer.Option("--site", metavar="SITE", help="Site of the devices. Replies go to their inboxes at this site.")] = "home",
) -> None:
    """Give devices the right `infer`.

    Each device also needs a user at the broker, which `fogctl broker init --device NAME` creates.
    """
    question = AddDevices(_checked(names), checked_id(site, "--site"))
    with session.client() as client:
        body, fleet = client.ask(question), client.settings.fleet
    user = names[0] if len(body.devices) == 1 else "NAME"
    session.out.result(body, [f"{_named(body)}: may send requests, at site {site}", *topic_lines(fleet, user, site), *_unreached(body)], wrap=False)


@command(app, "revoke")
def revoke(session: Session, names: DeviceNames) -> None:
    """Take the right `infer` away from devices.

    A broker that was set up by `fogctl broker init` also blocks them until `fogctl device add` is run again.
    """
    body = session.ask(RevokeDevices(_checked(names)))
    session.out.result(body, [f"{_named(body)}: revoked", *_unreached(body)])


@command(app, "list")
def list_(session: Session) -> None:
    """List all devices, and the nodes that have the right `infer`."""
    body = session.ask(ListDevices())
    rows = [(each.name, each.site, "node" if each.node else "device", "yes" if each.infer else "revoked") for each in body.devices]
    session.out.table(body, ("name", "site", "kind", "may send requests"), rows, "no devices yet: `fogctl device add NAME --site SITE`")


def topic_lines(fleet: str, user: str, site: str) -> list[str]:
    """The topics of a device, for a person."""
    near, far = (topics.inbox(fleet, there, "NODE", user, site, topics.infer_kind("MODEL")) for there in (site, "SITE"))
    return [f"  subscribe  {topics.answer_filter(fleet, site, user, 'MODEL')}", f"  publish    {near}", f"  other site {far}"]


def _checked(names: Sequence[str]) -> tuple[str, ...]:
    return tuple(checked_id(name, "device") for name in names)


def _named(body: DeviceList) -> str:
    return ", ".join(each.name for each in body.devices) if len(body.devices) <= 5 else f"{len(body.devices)} devices"


def _unreached(body: DeviceList) -> list[str]:
    return [f"offline, and updated when they return: {', '.join(body.unreached)}"] if body.unreached else []
