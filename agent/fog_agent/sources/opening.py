"""Chooses the reader for a source in the agent's configuration."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from fog_agent.shared.source_config import SiteBroker, SourceConfig
from fog_agent.sources.base import Source
from fog_agent.sources.source_file import SourceFile
from fog_common.wire.data.baselines import MachinePlace


def open_source(
    name: str,
    config: SourceConfig,
    brokers: Mapping[str, SiteBroker],
    by_position: bool = False,
    place: MachinePlace = MachinePlace(),
    file: Path | None = None,
    pin_folder: str = "",
) -> Source:
    """Return the source's reader, which has not been started yet.

    `by_position` has a sensor name its quantities as recordings of format 1 do. In `file`, a sensor or a folder
    keeps what lets it go on after a restart. Close a source before another one gets its file. A camera's
    certificate is pinned in `pin_folder`, which is the node's state folder, or by default the user's.

    Raises:
        ConfigError: A file with a password or a certificate cannot be read, or a needed extra is not installed.
    """
    if config.mqtt is not None:
        from fog_agent.sources.sensor.source import Sensor

        topics, broker = config.mqtt, brokers[config.mqtt.broker]
        settings = (broker.host, broker.port, topics.filters, topics.time, topics.names, config.machine)
        return Sensor(
            name,
            topics,
            broker,
            is_one_machine=bool(config.machine),
            by_position=by_position,
            place=place,
            file=SourceFile(file, settings) if file else None,
        )
    if config.folder:
        from fog_agent.sources.photo_folder import PhotoFolder

        return PhotoFolder(name, config, place, SourceFile(file, (config.folder, config.region)) if file else None)
    from fog_agent.sources.camera import Camera

    return Camera(name, config, place, pin_folder)
