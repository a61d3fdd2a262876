"""The configuration section `policy.capture`, and the paths of the capture stores.

Capturing keeps some of a served model's requests on the node, so that they can be labelled and trained on. Each model's
store is one SQLite file in the state folder of the node's agent. The agent's daemon reads this module, so it imports
neither numpy nor SQLite.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from msgspec import Meta

from fog_common.ids import ID_PATTERN, Id
from fog_common.wire.types import StrictStruct

ModelNameOrAll = Annotated[str, Meta(pattern=rf"^(\*|{ID_PATTERN})\Z", description="the name of a model, or '*'")]


class CapturePolicy(StrictStruct):
    models: tuple[ModelNameOrAll, ...] = ()
    """The served models whose requests this node may keep on its disk, to be labelled and trained on here. `"*"` stands
    for every model.
    """
    rows_per_minute: Annotated[float, Meta(gt=0, le=1e6)] = 10.0
    """How many examples (rows) are kept per minute for each model. If fewer arrive, all are kept. Otherwise half of the
    kept ones are drawn at random, and half are those of which the model was least sure.
    """
    max_mb: Annotated[int, Meta(ge=1, le=100_000)] = 100
    """The size of each model's store in MB. When it is full, the oldest examples are erased, unlabelled ones first."""
    max_days: Annotated[float, Meta(gt=0, le=36_500)] = 30.0
    """The age at which an example without a label is erased. One with a label stays until you erase it, or until
    `max_mb` has no room for it.
    """
    labellers: tuple[Id, ...] = ()
    """The operators who may see the captured examples on the fleet's page and label them there (`fogctl label`), and
    who may see the values of this node's latest events and the evidence of its alarms. No role implies this right, and
    nobody has it by default.
    """

    def allows(self, model: str) -> bool:
        return model in self.models or "*" in self.models


def store_file(state_dir: Path, model: str) -> Path:
    return state_dir / "captured" / f"{model}.sqlite"


def stored_models(state_dir: Path) -> list[str]:
    """Return the names of the models that have a capture store on this node."""
    return sorted(file.stem for file in state_dir.glob("captured/*.sqlite"))
