"""The public API of foglearn, which trains and serves models on a fleet of edge machines.

`connect` and `local_fleet` (connection.py) open a live fleet, and `simulate` (simulation.py) runs a job without one.
The manual is docs/how-to/python.md.

Each module is imported only when one of its names is first used, so `import foglearn` loads neither torch nor numpy.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from fog_common.errors import ConfigError as ConfigError
    from fog_common.errors import FogError as FogError
    from fog_common.errors import JobFailed as JobFailed
    from fog_common.errors import Refused as Refused
    from fog_common.errors import TimedOut as TimedOut
    from fog_common.errors import Unreachable as Unreachable
    from fog_common.wire.api.alarms import Alarm as Alarm
    from fog_common.wire.api.alarms import Machine as Machine
    from fog_common.wire.api.alarms import WatchStatus as WatchStatus
    from fog_common.wire.api.data_stats import DataStats as DataStats
    from fog_common.wire.api.datasets import FleetDataset as FleetDataset
    from fog_common.wire.api.fleet import NodeSummary as NodeSummary
    from fog_common.wire.api.jobs import JobStatus as JobStatus
    from fog_common.wire.api.models import ModelRow as ModelRow
    from fog_common.wire.api.models import ModelVersion as ModelVersion
    from fog_common.wire.api.plans import DryRun as DryRun
    from fog_common.wire.api.retraining import LoopStatus as LoopStatus
    from fog_common.wire.api.serving import DriftAccepted as DriftAccepted
    from fog_common.wire.data.evidence import Evidence as Evidence
    from fog_common.wire.serving.monitoring import DriftState as DriftState
    from fog_learning import load as load
    from fog_learning.serving.inference.photo_answers import Box as Box
    from fog_learning.strategies.base import Strategy as Strategy
    from fog_learning.strategies.base import StrategyWrapper as StrategyWrapper
    from fog_learning.strategies.base import Update as Update
    from fog_learning.strategies.base import Updates as Updates
    from fog_learning.strategies.fedavg import FedAvg as FedAvg
    from fog_learning.strategies.robust import ClippedMean as ClippedMean
    from fog_learning.strategies.robust import Krum as Krum
    from fog_learning.strategies.robust import Median as Median
    from fog_learning.strategies.robust import MultiKrum as MultiKrum
    from fog_learning.strategies.robust import TrimmedMean as TrimmedMean
    from fog_learning.strategies.server_optimizers import FedAdam as FedAdam
    from fog_learning.strategies.server_optimizers import FedAvgM as FedAvgM
    from fog_learning.strategies.server_optimizers import FedYogi as FedYogi
    from fog_learning.training.learner import Arrays as Arrays
    from fog_learning.training.learner import Context as Context
    from fog_learning.training.learner import Learner as Learner
    from fog_learning.training.learner import Round as Round
    from fog_learning.training.local_loop import SupervisedLearner as SupervisedLearner
    from fog_learning.training.metrics import Count as Count
    from fog_learning.training.metrics import class_counts as class_counts
    from fog_learning.training.torch_learner.learner import TorchLearner as TorchLearner
    from foglearn.alarms import Alarms as Alarms
    from foglearn.answers.stream import Answers as Answers
    from foglearn.answers.stream import predict as predict
    from foglearn.bundled_files import write_examples as write_examples
    from foglearn.connection import Fleet as Fleet
    from foglearn.connection import connect as connect
    from foglearn.connection import local_fleet as local_fleet
    from foglearn.jobs import Job as Job
    from foglearn.local_training import train as train
    from foglearn.prediction import Prediction as Prediction
    from foglearn.registry import Registry as Registry
    from foglearn.result import Result as Result
    from foglearn.simulation import Run as Run
    from foglearn.simulation import simulate as simulate
    from foglearn.sweeps import SweepRun as SweepRun
    from foglearn.sweeps import sweep as sweep


_NAMES_BY_MODULE: Final = {
    "fog_common.errors": ("ConfigError", "FogError", "JobFailed", "Refused", "TimedOut", "Unreachable"),
    "fog_common.wire.api.alarms": ("Alarm", "Machine", "WatchStatus"),
    "fog_common.wire.data.evidence": ("Evidence",),
    "fog_common.wire.api.data_stats": ("DataStats",),
    "fog_common.wire.api.datasets": ("FleetDataset",),
    "fog_common.wire.api.fleet": ("NodeSummary",),
    "fog_common.wire.api.retraining": ("LoopStatus",),
    "fog_common.wire.api.serving": ("DriftAccepted",),
    "fog_common.wire.serving.monitoring": ("DriftState",),
    "fog_common.wire.api.jobs": ("JobStatus",),
    "fog_common.wire.api.models": ("ModelRow", "ModelVersion"),
    "fog_common.wire.api.plans": ("DryRun",),
    "fog_learning": ("load",),
    "fog_learning.serving.inference.photo_answers": ("Box",),
    "fog_learning.strategies.base": ("Strategy", "StrategyWrapper", "Update", "Updates"),
    "fog_learning.strategies.fedavg": ("FedAvg",),
    "fog_learning.strategies.robust": ("ClippedMean", "Krum", "Median", "MultiKrum", "TrimmedMean"),
    "fog_learning.strategies.server_optimizers": ("FedAdam", "FedAvgM", "FedYogi"),
    "fog_learning.training.learner": ("Arrays", "Context", "Learner", "Round"),
    "fog_learning.training.metrics": ("Count", "class_counts"),
    "fog_learning.training.local_loop": ("SupervisedLearner",),
    "fog_learning.training.torch_learner.learner": ("TorchLearner",),
    "foglearn.alarms": ("Alarms",),
    "foglearn.answers.stream": ("Answers", "predict"),
    "foglearn.bundled_files": ("write_examples",),
    "foglearn.connection": ("Fleet", "connect", "local_fleet"),
    "foglearn.jobs": ("Job",),
    "foglearn.local_training": ("train",),
    "foglearn.prediction": ("Prediction",),
    "foglearn.registry": ("Registry",),
    "foglearn.result": ("Result",),
    "foglearn.simulation": ("Run", "simulate"),
    "foglearn.sweeps": ("SweepRun", "sweep"),
}
_MODULE_OF: Final = {name: module for module, names in _NAMES_BY_MODULE.items() for name in names}


if not TYPE_CHECKING:  # a type checker that saw this function would accept every misspelt name

    def __getattr__(name: str) -> Any:
        if name not in _MODULE_OF:
            raise AttributeError(f"module 'foglearn' has no attribute {name!r}")
        return getattr(import_module(_MODULE_OF[name]), name)

    def __dir__() -> list[str]:
        return __all__

    __all__ = sorted(_MODULE_OF)  # noqa: PLE0605
