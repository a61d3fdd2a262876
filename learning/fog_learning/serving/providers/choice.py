"""The choice of a provider for each graph of a worker. The CPU answers until a provider has passed the comparison, and whenever it fails."""

from __future__ import annotations

import logging
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

import numpy as np

from fog_common.wire.serving.deployment import ACCELERATORS, Export, ProviderState
from fog_common.wire.text import printable
from fog_learning.serving.inference.session import Feed, Runnable, Terminable
from fog_learning.serving.providers.comparison import Outputs, disagreement
from fog_learning.serving.providers.process import ProviderError, ProviderProcess, RemoteGraph

log = logging.getLogger(__name__)

PATIENCE_S: Final = 1.0
"""A run waits so long for its provider, or as long as the CPU's slowest trial took. Then the CPU computes it."""
NOT_BUILT: Final = "the installed build of ONNX Runtime lacks it"


class Source(NamedTuple):
    """What a provider needs to load and try a graph."""

    read: Callable[[], bytes]
    """The file, which is not kept in memory."""
    export: Export
    max_batch: int
    fixed: Feed
    """Inputs beside those of the signature."""


def candidates(named: Sequence[str] | None, built: Collection[str]) -> list[str]:
    """The accelerators to try, in order. named: in the agent's file. built: those that the runtime was built with."""
    return [name for name in ACCELERATORS if name in built] if named is None else [name for name in named if name in ACCELERATORS]


class Providers:
    """Of one worker. One thread tries them, for one graph after the other."""

    def __init__(self, named: Sequence[str] | None, built: Collection[str], process: Callable[[str], ProviderProcess]) -> None:
        """named, built: as for `candidates`."""
        wanted = candidates(named, built)
        self.usable = [name for name in wanted if name in built]
        self._lacking = [f"{name}: {NOT_BUILT}" for name in wanted if name not in built]
        self._new_process = process
        self._processes: dict[str, ProviderProcess] = {}
        self._changed = threading.Condition()
        self._graphs: list[weakref.ref[ChosenGraph]] = []
        self._waiting: deque[weakref.ref[ChosenGraph]] = deque()
        """The first is being tried."""

    def offer(self, cpu: Runnable, source: Source) -> Runnable:
        """A graph that answers at once, and moves to a provider later."""
        if not self.usable or source.export.signature.has_strings:  # the pipe to a provider's process carries numbers only
            return cpu
        graph = ChosenGraph(cpu, source, self.usable, self._enqueue)
        with self._changed:
            self._graphs = [*(each for each in self._graphs if each() is not None), weakref.ref(graph)]
        self._enqueue(graph)
        return graph

    def used_by(self, graph: Runnable, version: int) -> Runnable:
        """The graph, noted as one of this version."""
        if isinstance(graph, ChosenGraph):
            graph.versions.add(version)
        return graph

    def state(self, version: int = 0) -> ProviderState:
        """Of the graphs of a version; of all, if it has none."""
        graphs = [graph for each in self._graphs if (graph := each()) is not None]
        for graph in graphs:
            graph.notice_end()
        graphs = [graph for graph in graphs if version in graph.versions] or graphs
        names = {graph.provider for graph in graphs} or {"cpu"}
        failures = {name: why for graph in graphs for name, why in graph.failures.copy().items()}
        trying = dict.fromkeys(name for graph in graphs if (name := graph.trying))
        notes = [*self._lacking, *(f"{name}: {why}" for name, why in failures.items()), *(f"{name}: loading" for name in trying)]
        return ProviderState(tuple(name for name in (*ACCELERATORS, "cpu") if name in names), printable("; ".join(notes), 990))

    def settle(self) -> None:
        """Wait until no provider is being tried."""
        with self._changed:
            self._changed.wait_for(lambda: not self._waiting)

    def _enqueue(self, graph: ChosenGraph) -> None:
        with self._changed:
            self._waiting.append(weakref.ref(graph))
            if len(self._waiting) == 1:
                threading.Thread(target=self._work, name="providers", daemon=True).start()

    def _work(self) -> None:
        while True:
            if (graph := self._waiting[0]()) is not None:
                graph.choose(self._place)
            del graph
            with self._changed:
                self._waiting.popleft()
                if not self._waiting:
                    self._changed.notify_all()
                    return

    def _place(self, provider: str) -> RemoteGraph:
        while provider not in self._processes or (remote := self._processes[provider].graph()) is None:
            self._processes[provider] = self._new_process(provider)
        return remote


class ChosenGraph:
    """A Runnable. A provider that has failed at it is not tried again."""

    def __init__(self, cpu: Runnable, source: Source, providers: Sequence[str], enqueue: Callable[[ChosenGraph], None]) -> None:
        self._cpu, self._source, self._providers, self._enqueue = cpu, source, providers, enqueue
        self.versions: set[int] = set()
        """Of the model, that use it."""
        self.failures: dict[str, str] = {}
        self._chosen: tuple[str, RemoteGraph] | None = None
        self._lock = threading.Lock()
        self._patience_s = PATIENCE_S

    @property
    def provider(self) -> str:
        chosen = self._chosen
        return "cpu" if chosen is None else chosen[0]

    @property
    def trying(self) -> str:
        """The provider whose turn it is; '' if one is chosen, or none is left."""
        return "" if self._chosen else next((name for name in self._providers if name not in self.failures), "")

    def choose(self, place: Callable[[str], RemoteGraph]) -> None:
        """Try the providers that are left, until one passes. That may take minutes."""
        while name := self.trying:
            try:
                why = self._tried(remote := place(name))
            except Exception as error:
                why = str(error) or type(error).__name__
            if why:
                self._failed(name, why)
            else:
                log.info("computing with provider=%s", name)
                self._chosen = name, remote

    def notice_end(self) -> None:
        """Move on if the provider's process has ended between requests."""
        if (chosen := self._chosen) is not None and (why := chosen[1].process.why):
            self._give_up(chosen, why)

    def options(self) -> Terminable:
        return self._cpu.options()

    def run(self, outputs: list[str], feed: Feed, options: Terminable | None = None) -> Outputs:
        if (chosen := self._chosen) is None:
            return self._cpu.run(outputs, feed, options)
        until, why = time.monotonic() + self._patience_s, None
        try:
            arrays = chosen[1].run(outputs, feed, lambda: time.monotonic() < until and not (options is not None and options.terminate))
        except ProviderError as error:
            arrays, why = None, f"it failed on a request: {error}"
        if arrays is not None and _finite(arrays):
            return arrays
        expected = self._cpu.run(outputs, feed, options)  # if this fails too, the fault is the request's
        if why or (arrays is not None and _finite(expected)):
            self._give_up(chosen, why or "it gave NaN or infinity for a request, and the CPU did not")
        return expected

    def seconds(self, outputs: list[str], feed: Feed) -> float:
        """On the CPU, so that a rollout compares two versions alike while one of them still waits for its provider."""
        return self._cpu.seconds(outputs, feed)

    def _tried(self, remote: RemoteGraph) -> str | None:
        """Why the provider cannot have the graph, or None."""
        read, export, max_batch, fixed = self._source
        names = [spec.name for spec in export.signature.outputs] if len(export.signature.outputs) > 1 else []

        def on_cpu(feed: Feed) -> Outputs:
            began = time.monotonic()
            arrays = self._cpu.run(names, feed)
            self._patience_s = max(self._patience_s, time.monotonic() - began)
            return arrays

        remote.load(read())
        return disagreement(on_cpu, lambda feed: remote.run(names, feed) or [], export, max_batch, fixed)

    def _give_up(self, chosen: tuple[str, RemoteGraph], why: str) -> None:
        with self._lock:
            if self._chosen is not chosen:
                return
            self._failed(chosen[0], why)
            self._chosen = None
        self._enqueue(self)

    def _failed(self, name: str, why: str) -> None:
        log.warning("not computing with provider=%s: %s", name, why)
        self.failures[name] = why


def _finite(arrays: Outputs) -> bool:
    return all(array.dtype.kind != "f" or np.isfinite(array).all() for array in arrays)
