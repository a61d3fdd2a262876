"""The operations of the HTTP API that ask a node for curves and photos."""

import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from fog_common.wire.api.alarms import AlarmList
from fog_common.wire.data.evidence import Evidence
from fogctl.web.gateway import ClientPool
from fogctl.web.labelling import MAX_EVIDENCE_REQUESTS
from fogctl.web.operations import About
from fogctl.web.server import WebServer
from foglearn.labelling import Labeller
from support.fed_fleet import FedWorld
from support.web import WebApiClient, web_server


def test_slow_nodes_hold_up_no_other_request_and_erasing_needs_write(monkeypatch):
    all_asked, answered = threading.Barrier(MAX_EVIDENCE_REQUESTS + 1, timeout=120), threading.Event()

    def slow_evidence(*_):
        if not answered.is_set():
            all_asked.wait()
            answered.wait(120)
        return Evidence()

    def status(path, method="GET"):
        return WebApiClient(server).send(method, path)[0]

    monkeypatch.setattr(Labeller, "evidence", slow_evidence)
    client = mock.MagicMock()
    client.__enter__().ask.return_value = AlarmList(now=0, alarms=(), total=0)
    with (
        WebServer(ClientPool(lambda: client), About("main", "operator", label=True)) as server,
        ThreadPoolExecutor(MAX_EVIDENCE_REQUESTS) as threads,
    ):
        slow = threads.map(status, [f"alarms.evidence?alarm={number}" for number in range(MAX_EVIDENCE_REQUESTS)])
        all_asked.wait()
        meanwhile = status("alarms.evidence?alarm=98"), status("alarms.list"), status("alarms.erase", "POST")
        answered.set()
        assert meanwhile == (503, 200, 403)
        assert {*slow, status("alarms.evidence?alarm=99")} == {200}


def test_a_history_says_why_it_is_missing(monkeypatch):
    with web_server(FedWorld(monkeypatch).serve_sources(alarm_classes=["a"])) as api:
        for query, expected, words in (
            ("node-1/belt", 200, "withholds its alarms"),
            ("node-1/belt&node=node-2", 400, "do not watch this machine"),
            ("node-1/belt&span_s=nan", 400, "span_s"),
            ("belt", 400, "give the whole name"),
            ("", 400, "expected a name"),
        ):
            status, answer = api.send("GET", f"machines.history?machine={query}")
            assert status == expected and words in str(answer), query
