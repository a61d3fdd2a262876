"""Queries for statistics of the node's data sets: one is measured at a time, and the others wait by being repeated. Pure."""

from __future__ import annotations

from typing import Final

from fog_agent.effects import Effect, MeasureData, Say, Speak
from fog_common.wire.data_stats import StatsAnswer, StatsQuery
from fog_common.wire.text import printable

KEPT: Final = 4
"""Answers that are kept in case they are lost on their way."""


class StatsDesk:
    def __init__(self, node: str, effects: list[Effect]) -> None:
        self._node, self._effects = node, effects
        self._busy = False
        self._answers: dict[str, StatsAnswer] = {}

    def on_query(self, query: StatsQuery, refusal: str) -> None:
        """refusal: why the node does not answer it; '' if it does."""
        ticket = query.ask.ticket
        if not (refusal or self._busy or ticket in self._answers):
            self._busy = True
            self._effects.append(Say(f"measuring a data set data={printable(query.ask.data, 64)!r} user={printable(query.user, 64)!r}"))
            self._effects.append(MeasureData(query))
        waiting = StatsAnswer(self._node, ticket, refusal=printable(refusal, 500))
        self._effects.append(Speak(waiting if refusal else self._answers.get(ticket, waiting)))

    def on_measured(self, answer: StatsAnswer) -> None:
        self._busy = False
        self._answers = dict([*self._answers.items(), (answer.ticket, answer)][-KEPT:])
        self._effects.append(Speak(answer))
