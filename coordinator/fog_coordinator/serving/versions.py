"""From a version of the registry to what a job serves. Pure."""

from __future__ import annotations

from fog_common.errors import Refused
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.serving import Precision
from fog_coordinator.models.registry import ModelRegistry, NoExport
from fog_coordinator.serving.state import ServedVersion, Serving


def restore_scales(serving: Serving | None, models: ModelRegistry) -> None:
    """A version that was taken over from nodes has only their scales; the registry may still know the others."""
    if serving is None:
        return
    for served in serving.held:
        version = models.get(serving.model, served.version) if served.export.signature.own_scale else None
        if version is not None and version.card is not None and served.export in version.exports.values():
            served.scales.update(version.card.scales)


def served_version(models: ModelRegistry, version: ModelVersion, precision: Precision, start: bool = True) -> ServedVersion | None:
    """None while its export is pending; Refused if none will come. start: see ModelRegistry.export."""
    export = models.export(version, precision, start)
    if isinstance(export, NoExport):
        if export.pending:
            return None
        raise Refused(export.why)
    return ServedVersion(version.number, export, version.card.scales if version.card is not None and export.signature.own_scale else {})
