"""The sections `sources` and `brokers` of the agent's configuration.

In them the node's owner says what may be read, and where events may go. A job only names their entries, so it can never
make the node open an address of its own choice.
"""

from __future__ import annotations

import re
from typing import Annotated, Final

from msgspec import Meta

from fog_common.bus.base import BrokerConfig
from fog_common.ids import Id
from fog_common.wire.serving.sources import MACHINE_LEVEL, MAX_MACHINE_CHARS, SOURCE_KINDS, SourceKind, SourceTraits
from fog_common.wire.types import StrictStruct

Fraction = Annotated[float, Meta(ge=0, le=1, description="a fraction of the width or height, from 0 to 1")]
Pixels = Annotated[int, Meta(ge=1, le=16_384)]
QuantityName = Annotated[str, Meta(min_length=1, max_length=200)]
DEFAULT_FRAME_RATE: Final = 5.0
_CAMERA_ADDRESS: Final = re.compile(
    r"(?P<scheme>rtsps?|https?)://(?:[^/?#\[\]]*@)?"
    r"(?P<host>(?:[\w.-]+|\[[0-9a-f.]*:[0-9a-f:.]+(?:%[\w.-]+)?\])(?::(?P<port>\d{0,5}))?)(?P<rest>[/?#].*)?",
    re.IGNORECASE | re.ASCII,
)


class SiteBroker(StrictStruct):
    """An MQTT broker of the site, which carries the readings of sensors and the events of models."""

    host: str
    """The broker's host name or address."""
    port: Annotated[int, Meta(ge=1, le=65_535)] | None = None
    """The broker's port. `null` means 1883, or 8883 with TLS."""
    username: str = ""
    """The user name at the broker."""
    password_file: str = ""
    """A file with the password. A relative path starts at the configuration file's folder."""
    tls: bool = False
    """Turn TLS on, and trust the system's CAs. Without TLS, password, readings and events travel in the clear."""
    tls_ca: str = ""
    """A PEM file with the CA certificate by which the broker is verified. Setting it turns TLS on."""
    tls_cert: str = ""
    """A PEM file with the client certificate, for a broker that asks for one."""
    tls_key: str = ""
    """A PEM file with the private key for `tls_cert`."""
    publish_under: Annotated[str, Meta(max_length=200)] = ""
    """The topic under which served models may publish their events, such as `hall/alarms`. Without it, the node
    publishes nothing on this broker.
    """
    discovery: bool | Annotated[str, Meta(min_length=1, max_length=200)] = False
    """Announce each model to Home Assistant, under the topic `homeassistant`. Give a topic instead of `true` if your
    Home Assistant has another discovery prefix.
    """

    def __post_init__(self) -> None:
        for key, topic in (("publish_under", self.publish_under), ("discovery", self.discovery_prefix)):
            if topic and not _is_plain_topic(topic):
                raise ValueError(
                    f"{key}: expected a topic such as hall/alarms, without + or # and without / at its end"
                )
        if self.discovery and not self.publish_under:
            raise ValueError("discovery: there are no events to announce; set `publish_under` too")
        self.connection()  # checks the host and the keys of TLS

    @property
    def discovery_prefix(self) -> str:
        """Home Assistant's discovery prefix, or an empty string if discovery is off."""
        return "homeassistant" if self.discovery is True else self.discovery or ""

    def connection(self) -> BrokerConfig:
        """Return the settings for a bus. The site's broker is not ours, so it may lack TLS."""
        return BrokerConfig(
            host=self.host,
            port=self.port or (8883 if self.tls or self.tls_ca else 1883),
            username=self.username,
            password_file=self.password_file,
            tls=self.tls,
            tls_ca=self.tls_ca,
            tls_cert=self.tls_cert,
            tls_key=self.tls_key,
            insecure=True,
        )


class SensorTopics(StrictStruct):
    """Where the readings of an MQTT source arrive."""

    broker: Id
    """The name of a broker under `brokers`."""
    topic: str | Annotated[tuple[str, ...], Meta(min_length=1, max_length=64)]
    """A topic filter such as `hall/pump-1/#`, or a list of them. In `hall/{machine}/#`, that level of each topic
    names a machine.
    """
    time: Annotated[str, Meta(max_length=200)] = ""
    """The field of the JSON messages that has the time of the reading, in ISO 8601 or as a number since 1970. Without
    it, a reading has the time at which it arrives.
    """
    names: Annotated[dict[QuantityName, QuantityName], Meta(max_length=1024)] = {}
    """New names for quantities, such as `{SENSOR.ENERGY.Power: watts}`, if a model knows them under other names."""

    def __post_init__(self) -> None:
        if not all(map(_is_topic_filter, self.filters)):
            raise ValueError(
                "topic: expected a filter such as hall/pump-1/#, in which + or # is a whole level and # is the last"
            )
        if any(topic.startswith(("$share/", "$queue/")) for topic in self.filters):
            raise ValueError(
                "topic: a shared subscription ($share) gives each reader only some of the readings; "
                "write the filter without that prefix"
            )
        counts = {
            count
            for topic in self.filters
            for count in (topic.count(MACHINE_LEVEL), topic.split("/").count(MACHINE_LEVEL))
        }
        if counts not in ({0}, {1}):
            raise ValueError("topic: {machine} must be one whole level of every filter, as in hall/{machine}/#")
        if len(set(self.names.values())) < len(self.names):
            raise ValueError("names: two quantities get the same name; give each its own")

    @property
    def filters(self) -> tuple[str, ...]:
        return (self.topic,) if isinstance(self.topic, str) else self.topic

    @property
    def names_machines(self) -> bool:
        return MACHINE_LEVEL in self.filters[0]


class SourceConfig(StrictStruct):
    """A camera or a sensor. It has exactly one of the keys `rtsp`, `device`, `video`, `folder` and `mqtt`."""

    rtsp: str = ""
    """The address of a network camera, such as `rtsp://10.0.0.9/main`."""
    device: str = ""
    """A V4L2 camera, such as `/dev/video0`. A path under `/dev/v4l/by-id` stays the same when cameras are added."""
    video: str = ""
    """The address of a camera's MJPEG stream or snapshot, such as `http://10.0.0.9/stream`. Or a video file, which is
    played at its own speed, again and again.
    """
    folder: str = ""
    """A folder into which a camera drops photos. Each new one is read once, and none is changed or deleted."""
    mqtt: SensorTopics | None = None
    """The topics of a sensor on a broker of the site."""
    username: str = ""
    """The user name at a network camera."""
    password_file: str = ""
    """A file with the password of a network camera. A relative path starts at the configuration file's folder."""
    region: tuple[Fraction, Fraction, Fraction, Fraction] | None = None
    """The part of each image that the model sees, as its left, top, right and bottom edge in fractions of the width and
    height. `[0.5, 0, 1, 1]` is the right half, and `null` is the whole image.
    """
    rate: Annotated[float, Meta(gt=0, le=1000)] | None = None
    """The most frames per second that are taken from a camera or a video. `null` means 5, or with `parts`
    every frame of a stream.
    """
    tls_ca: str = ""
    """A PEM file with the certificate of an `rtsps://` or `https://` camera, or that of its CA. The camera's
    certificate must then also name the host in its address. Without this key, the node trusts the first certificate
    that the camera shows, and no other.
    """
    size: tuple[Pixels, Pixels] | None = None
    """The width and height to ask of a `device`, which takes the nearest that it has. `null` keeps its current size."""
    machine: Annotated[str, Meta(max_length=MAX_MACHINE_CHARS)] = ""
    """The name of the one machine that the source watches, such as `pump-7`. Its topics then carry this name in place
    of the node's.
    """
    parts: bool = False
    """Whether a camera or a video gives only the best frame of each thing that passes through its region. Each of them
    is then an event, and they are counted.
    """
    skip_unchanged: bool | None = None
    """Whether a frame that looks like the last one that the model has seen gets that answer again, for up to 10 seconds.
    `null` means yes, except for a model that finds anomalies. A part is never skipped.
    """

    def __post_init__(self) -> None:
        if sum(bool(getattr(self, kind)) for kind in SOURCE_KINDS) != 1:
            raise ValueError(f"give exactly one of {', '.join(SOURCE_KINDS)}")
        if self.address and not _is_camera_address(
            self.address
        ):  # the address may hold a password, so it is not quoted
            raise ValueError(
                f"{self.kind}: expected an address such as rtsp://10.0.0.9/main or http://10.0.0.9/stream; "
                "give a login with `username` and `password_file`"
            )
        for key, applies in (
            ("username", bool(self.address)),
            ("password_file", bool(self.address)),
            ("size", self.kind == "device"),
            ("region", self.traits.gives == "photos"),
            ("rate", self.traits.is_video),
            ("parts", self.traits.is_video),
            ("skip_unchanged", self.traits.is_video),
        ):
            if getattr(self, key) and not applies:
                raise ValueError(f"{key}: it does not apply to a source with `{self.kind}`; leave it out")
        if self.parts and self.skip_unchanged:
            raise ValueError("skip_unchanged: with `parts`, the model judges every part; leave it out")
        if self.tls_ca and not self.address.startswith(("rtsps://", "https://")):
            raise ValueError("tls_ca: it applies only to a camera whose address begins with rtsps:// or https://")
        if not self.machine.isprintable() or self.machine != self.machine.strip() or MACHINE_LEVEL in self.machine:
            raise ValueError("machine: expected a name such as pump-7")
        if self.machine and self.names_machines:
            raise ValueError("machine: the filter has {machine}, which names the machines already; leave the key out")
        if self.region is not None:
            left, top, right, bottom = self.region
            if left >= right or top >= bottom:
                raise ValueError("region: expected [left, top, right, bottom], with left < right and top < bottom")

    @property
    def kind(self) -> SourceKind:
        return next(kind for kind in SOURCE_KINDS if getattr(self, kind))

    @property
    def traits(self) -> SourceTraits:
        return SOURCE_KINDS[self.kind]

    @property
    def names_machines(self) -> bool:
        return self.mqtt is not None and self.mqtt.names_machines

    @property
    def address(self) -> str:
        """That of a network camera, which may hold a password. It is empty for any other source."""
        return self.video if self.video.startswith(("http://", "https://")) else self.rtsp

    @property
    def frame_rate(self) -> float:
        return self.rate or DEFAULT_FRAME_RATE

    @property
    def text(self) -> str:
        """Where the source is, for people. Some cameras have the password in the path, so only the host is shown."""
        if self.mqtt is not None:
            return f"{', '.join(self.mqtt.filters)} on {self.mqtt.broker}"
        if address := _CAMERA_ADDRESS.fullmatch(self.address):
            # With an @ further on, the host cannot be told from a part of the password.
            is_ambiguous = "@" in (address["rest"] or "")
            return f"{address['scheme']}://{'***' if is_ambiguous else address['host']}"
        return self.device or self.video or self.folder

    def __repr__(self) -> str:
        """Leave out the password, because the result may end up in a log."""
        return f"SourceConfig({self.text})"


def _is_plain_topic(topic: str) -> bool:
    has_wildcard = "+" in topic or "#" in topic
    return topic.isprintable() and not has_wildcard and not topic.startswith("$") and not topic.endswith("/")


def _is_topic_filter(text: str) -> bool:
    levels = text.split("/")
    has_whole_wildcards = all(level in ("+", "#") or not {"+", "#"} & set(level) for level in levels)
    return 0 < len(text) <= 512 and text.isprintable() and has_whole_wildcards and "#" not in levels[:-1]


def _is_camera_address(address: str) -> bool:
    match = _CAMERA_ADDRESS.fullmatch(address)
    return match is not None and 0 < int(match["port"] or 554) <= 65_535
