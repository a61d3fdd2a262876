"""Split inference (Neurosurgeon): each way to serve a model over three links, and whether `auto` finds the best, and follows a link that changes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from msgspec import Struct

from fog_lab.papers.base import ExperimentSettings, Outcome, ResultTable, TableRow, held
from fog_lab.papers.inference.split_fleet import on_this_machine
from fog_lab.papers.inference.split_runs import PERIOD_S, TOLERANCE, FollowFigures, WayFigures, followed, in_simulator, in_turns, simulated
from fog_lab.papers.inference.split_setting import CLOUD, DEVICE, EDGE, LINKS, PRIVATE, SHAPES, SPEEDS, WAN, OpenTestbed, ServedWay, export_of
from fog_learning.core.costs.cut_codecs import CutType
from fog_learning.serving.inference.split_settings import AUTO, INPUT, NONE

DEEP: Final = "alexnet"
WITHIN: Final = 0.1
FOLLOWS_S: Final = 60.0
CHANGES: Final = ("wifi", "lte", "wifi")
MEASURES: Final[dict[str, tuple[str, Callable[[WayFigures], float]]]] = {
    "latency": ("ms", lambda each: 1000 * each.seconds),
    "energy": ("mJ", lambda each: 1000 * (each.all_j or 0.0)),
    "bytes": ("B", lambda each: each.all_bytes or 0.0),
}
"""Objective -> (unit, the figure that it is to make small)."""
COLUMNS: Final = ("link", "way", "ms", "B of a request")
SIMULATED_COLUMNS: Final = ("B with probes and heartbeats", "mJ device", "mJ all nodes", "mJ radio's tail")


class SplitGrid(Struct, frozen=True, kw_only=True):
    models: tuple[str, ...] = tuple(SHAPES)
    links: tuple[str, ...] = tuple(LINKS)
    activations: tuple[CutType, ...] = ("float32", "int8")
    requests: int = 60
    """Of each way in the simulator."""
    turns: int = 25
    """The same, live."""


class AutoMatch(Struct, frozen=True):
    """`auto` beside the best fixed way that it could have taken."""

    model: str
    auto: WayFigures
    best: WayFigures
    same: WayFigures | None
    """The fixed way that it has taken."""

    @property
    def title(self) -> str:
        return f"{self.model}, {self.auto.link}, {self.auto.way.title}"

    def figure(self, of: WayFigures) -> float:
        return MEASURES[self.auto.way.objective][1](of)

    def excess(self, of: WayFigures | None) -> float:
        """Over the best, as a share of that."""
        return float("inf") if of is None else self.figure(of) / self.figure(self.best) - 1


def run(settings: ExperimentSettings, grid: SplitGrid | None = None) -> Outcome:
    """grid: for tests."""
    grid = grid or (SplitGrid(activations=("int8",), requests=15, turns=7) if settings.quick else SplitGrid())
    outcome = Outcome(setting={name: getattr(grid, name) for name in grid.__struct_fields__}, assumptions=_assumptions())
    outcome.simulated = [
        "Jobs, choice of the cut, messages and outputs are the product's. In the simulator, times follow from FLOPs and bytes, "
        f"and each way has its own fleet, with a request every {PERIOD_S:g} s.",
        "Joules are modelled: ops and transfers, with probes and heartbeats, and without the power at rest. "
        "The tail energy of the device's radio is listed separately.",
    ]
    cells = [(model, link, way) for model in grid.models for link in grid.links for way in _simulated_ways(model, grid)]
    runs = settings.gather({(model, link, way.title): partial(simulated, model, link, way, grid.requests) for model, link, way in cells}, "simulated")
    groups = {model: [figures for case, figures in runs.items() if case[0] == model] for model in grid.models}
    _report(outcome, "simulated", [(model, model, figures) for model, figures in groups.items()], _follow(settings, grid, in_simulator))
    if settings.live is not None:
        _live(outcome, settings, grid)
    return outcome


def ways_of(model: str, activations: CutType, helpers: Sequence[str]) -> list[ServedWay]:
    """Device, edge and cloud only, each cut before each of these nodes, and `auto` on both devices."""
    whole = [ServedWay(NONE), ServedWay(INPUT, EDGE), ServedWay(INPUT, CLOUD)]
    cuts = [ServedWay(block, helper, activations) for helper in helpers for block in list(export_of(model).export.borders)[:-1]]
    return [*whole, *cuts, *(ServedWay(AUTO, activations=activations, entry=entry) for entry in (DEVICE, PRIVATE))]


def _simulated_ways(model: str, grid: SplitGrid) -> list[ServedWay]:
    ways = [way for activations in grid.activations for way in ways_of(model, activations, (EDGE, CLOUD))]
    ways += [ServedWay(AUTO, activations=activations, objective=objective) for objective in ("energy", "bytes") for activations in grid.activations]
    return sorted(dict.fromkeys(ways), key=lambda way: way.cut == AUTO)


def _live(outcome: Outcome, settings: ExperimentSettings, grid: SplitGrid) -> None:
    """Each run is gathered alone, so that none runs beside another."""
    groups = []
    for model, activations in ((model, activations) for model in grid.models for activations in grid.activations):
        title, call = (
            f"{model}, {activations}",
            partial(in_turns, on_this_machine, model, grid.links, ways_of(model, activations, (EDGE,)), grid.turns),
        )
        groups.append((title, model, settings.gather({title: call}, "live")[title]))
    _report(outcome, "live", groups, _follow(settings, grid, on_this_machine))
    outcome.simulated.append(
        "Live: agents, workers, coordinator and broker of this machine, asked over HTTP in turns. `duty` slows each node to its FLOP/s, the fault "
        "proxy shapes the links, and named cuts go to the edge. There are no joules: the model of an agent does not count the pauses of `duty`."
    )


def _follow(settings: ExperimentSettings, grid: SplitGrid, testbed: OpenTestbed) -> FollowFigures | None:
    if DEEP not in grid.models or not set(CHANGES).issubset(grid.links):
        return None
    return settings.gather({DEEP: partial(followed, testbed, DEEP, CHANGES)}, "the link changes")[DEEP]


def matches(model: str, figures: Sequence[WayFigures]) -> list[AutoMatch]:
    """One for each run of `auto`."""
    matched = []
    for auto in (each for each in figures if each.way.cut == AUTO):
        fixed = [each for each in figures if each.link == auto.link and each.way.cut != AUTO and _may_take(auto.way, each.way)]
        same = next((each for each in fixed if _way_text(each.taken) == _way_text(auto.taken)), None)
        matched.append(AutoMatch(model, auto, min(fixed, key=MEASURES[auto.way.objective][1]), same))
    return matched


def _may_take(auto: ServedWay, fixed: ServedWay) -> bool:
    return fixed.activations == auto.activations if fixed.sends_activations else fixed.cut == NONE or auto.entry != PRIVATE


def _way_text(taken: str) -> str:
    """The same text for both devices, and for a job without blocks."""
    return taken.replace(PRIVATE, DEVICE) or f"all blocks on {DEVICE}"


def _report(outcome: Outcome, place: str, groups: Sequence[tuple[str, str, list[WayFigures]]], follow: FollowFigures | None) -> None:
    """groups: (title, model, figures that may be compared)."""
    matched = [match for _, model, figures in groups for match in matches(model, figures)]
    for title, _, figures in groups:
        columns = (*COLUMNS, *(SIMULATED_COLUMNS if figures[0].all_j is not None else ()))
        outcome.tables.append(ResultTable(f"{place}: {title}", columns, [_cells(each) for each in figures]))
    for match in matched:
        auto, unit = match.auto, MEASURES[match.auto.way.objective][0]
        for column, figures_of, note in (("auto", auto, _way_text(auto.taken)), ("best fixed", match.best, match.best.way.title)):
            outcome.rows.append(TableRow(row=f"{place}: {match.title}", column=column, ours=match.figure(figures_of), unit=unit, note=note))
    plain = [match for match in matched if match.model == DEEP and (match.auto.way.objective, match.auto.way.entry) == ("latency", DEVICE)]
    if len({match.auto.link for match in plain}) > 1:
        outcome.findings.append(_changes(place, plain))
    for model, objective in dict.fromkeys((match.model, match.auto.way.objective) for match in matched):
        chosen = [match for match in matched if (match.model, match.auto.way.objective) == (model, objective)]
        outcome.findings.append(within(f"{place}, {model}, {objective}: auto", [(match, match.excess(match.auto)) for match in chosen]))
        outcome.findings.append(
            within(
                f"{place}, {model}, {objective}: the cut that auto takes, as a fixed one,", [(match, match.excess(match.same)) for match in chosen]
            )
        )
    every = [each for _, _, figures in groups for each in figures]
    wrong, requests = sum(each.wrong for each in every), sum(each.requests for each in every)
    outcome.findings.append(held(f"{place}: each request has the whole model's answer", not wrong, f"{wrong} of {requests} do not"))
    if follow is not None:
        outcome.rows += [
            TableRow(row=f"{place}: the link becomes {move.link}", column="followed after", ours=move.after_s, unit="s", note=move.taken)
            for move in follow.moves
        ]
        outcome.findings.append(follows(place, follow, {match.auto.link: _way_text(match.best.taken) for match in reversed(plain)}))


def _cells(figures: WayFigures) -> list[str]:
    cells = [figures.link, figures.way.title, f"{1000 * figures.seconds:.1f}", f"{figures.request_bytes:.0f}"]
    joules = [f"{1000 * each:.1f}" for each in (figures.device_j, figures.all_j, figures.tail_j) if each is not None]
    return cells if figures.all_bytes is None else [*cells, f"{figures.all_bytes:.0f}", *joules]


def _changes(place: str, plain: Sequence[AutoMatch]) -> str:
    best: dict[str, dict[str, str]] = {}
    for match in plain:
        best.setdefault(match.auto.way.activations, {})[match.auto.link] = match.best.way.title
    how = "; ".join(f"{activations}: {', '.join(f'{link} {way}' for link, way in ways.items())}" for activations, ways in best.items())
    return held(f"{place}: the best cut of {DEEP} changes with the link", all(len(set(ways.values())) > 1 for ways in best.values()), how)


def within(what: str, excesses: Sequence[tuple[AutoMatch, float]]) -> str:
    """The verdict on bar WITHIN, by the worst setting."""
    (worst, most), missed = max(excesses, key=lambda pair: pair[1]), sum(excess > WITHIN for _, excess in excesses)
    how = f"in {len(excesses) - missed} of {len(excesses)} settings; at worst {100 * most:+z.1f} %: {worst.auto.link}, {worst.auto.way.title}"
    return held(f"{what} is within {100 * WITHIN:g} % of the best fixed cut", not missed, how)


def follows(place: str, follow: FollowFigures, best: dict[str, str]) -> str:
    """best: link -> the way of its best fixed cut."""
    in_time = all(move.after_s is not None and move.after_s <= FOLLOWS_S and move.taken == best[move.link] for move in follow.moves)
    moves = [f"{move.link}: {move.taken} {'still' if move.after_s is None else f'after {move.after_s:.1f} s'}" for move in follow.moves]
    how = f"{CHANGES[0]}: {follow.first}; {'; '.join(moves)}; {follow.wrong} of {follow.requests} requests lost or wrong"
    return held(
        f"{place}: the best cut is taken within {FOLLOWS_S:g} s of a change of the link, and no request is lost", in_time and not follow.wrong, how
    )


def _assumptions() -> list[str]:
    speeds = ", ".join(f"{tier} {node.flops / 1e9:g} GFLOP/s ({node.board})" for tier, node in SPEEDS.items())
    links = ", ".join(
        f"{name} {link.up_bytes_s / 1e6:.3g} MB/s up and {1000 * link.latency_s:g} ms" for name, link in (LINKS | {"cloud": WAN}).items()
    )
    return [
        f"Nodes: {speeds}; the simulator's usual node, fog node and cloud.",
        f"The broker runs on the edge node. Links to it, one way: {links}. Those of the device are the simulator's presets.",
        f"The models are untrained: {', '.join(f'{model} {shape}' for model, shape in SHAPES.items())}. "
        "A request is one image with one byte per value, and only one request is in flight at a time.",
        "A private device may send its activations, but not its inputs. Fixed ways have at most one cut; auto may make two.",
        f"An answer is right within {TOLERANCE['float32']:g} of the largest score, with int8 activations within {TOLERANCE['int8']:g}.",
    ]
