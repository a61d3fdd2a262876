"""Finds the recorded data sets that a node offers to jobs, and the privacy budgets that they inherit."""

from __future__ import annotations

from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from fog_agent.daemon.recording.store import RecordingStore
from fog_agent.shared.config import AgentConfig, datasets
from fog_common.privacy.budget import PrivacyBudget
from fog_common.wire.data.contents import DatasetContents


class RecordedDatasets(Struct, frozen=True):
    """The node's recorded data sets at one moment. As an event, it says that they have changed."""

    names: tuple[str, ...] = ()
    """The names of all, including those that jobs cannot read yet."""
    paths: dict[str, str] = {}
    """The folder of each that jobs can read."""
    sources: dict[str, str] = {}
    """The source of each in `paths`. What jobs spend of the data set's privacy goes into the ledger of that name."""
    numbers: dict[str, tuple[int, ...]] = {}
    """The recordings in each."""
    source_budgets: dict[str, PrivacyBudget] = {}
    """The privacy budgets of all recorded sources. A Learner could also read a recording that has not ended."""
    tables: tuple[str, ...] = ()
    """Those that hold a sensor's readings."""
    blind: tuple[str, ...] = ()
    """Those with a recording that was mostly an outage."""

    def table_contents(self, name: str) -> DatasetContents:
        """Describe a sensor's data set without reading it, since its examples depend on the windows of a job."""
        text = f"readings of {self.sources[name]}; `fogctl data recordings {name}` shows them"
        return DatasetContents(name, problem=text, open=True)

    def added_to(self, config: AgentConfig) -> AgentConfig:
        """Return the configuration as if its owner had listed these data sets, each with its source's budget."""
        budgets = self.source_budgets
        inherited = {name: budgets[source] for name, source in self.sources.items() if source in budgets}
        policy = replace(config.policy, privacy_budgets=config.policy.privacy_budgets | budgets | inherited)
        return replace(config, datasets=config.datasets | self.paths, policy=policy)


def find_recorded_datasets(config: AgentConfig, state_dir: Path) -> RecordedDatasets:
    """Look at the state folder. A data set that the owner has since given the same name hides a recorded one.

    Raises:
        FormatError: A newer release has written a recording.
    """
    store = RecordingStore(state_dir)
    recordings = store.recordings()
    if not recordings:
        return RecordedDatasets()
    other_paths = datasets(config)
    paths, sources, numbers = {}, {}, dict[str, tuple[int, ...]]()
    for recording in recordings:
        name = recording.name
        path = str(store.dataset_folder(name))
        if recording.is_in_dataset and other_paths.get(name, path) == path:
            paths[name] = path
            sources[name] = recording.source
            numbers[name] = (*numbers.get(name, ()), recording.number)
    budgets = store.budgets() | config.policy.privacy_budgets
    recorded_sources = {recording.source for recording in recordings}
    source_budgets = {source: budget for source, budget in budgets.items() if source in recorded_sources}
    names = tuple(dict.fromkeys(recording.name for recording in recordings))
    tables = tuple(dict.fromkeys(recording.name for recording in recordings if recording.kind == "sensor"))
    blind = tuple(dict.fromkeys(recording.name for recording in recordings if recording.is_mostly_outage))
    return RecordedDatasets(names, paths, sources, numbers, source_budgets, tables, blind)
