"""How the daemons' commands report errors, and what wakes their event loops."""

from __future__ import annotations

import json
import os
import signal

import pytest

from fog_common.cli import error_exit
from fog_common.errors import ConfigError
from fog_common.system.inbox import Inbox, StopRequested, stop_on_signals
from fog_common.system.systemd_notify import WatchdogNotifier


def test_an_error_is_printed_as_one_line_or_one_json_object(capsys: pytest.CaptureFixture[str]):
    error = ConfigError("fleet: no such\nthing")
    assert error_exit.report_error(error, ["check"], "fog-agent", "fog-agent") == 2
    assert capsys.readouterr() == ("", "fog-agent: fleet: no such thing\n")
    assert error_exit.report_error(error, ["check", "--json"], "fog-agent", "fog-agent") == 2
    out, err = capsys.readouterr()
    assert json.loads(out)["error"] == {"kind": "ConfigError", "message": "fleet: no such thing", "exit_code": 2}
    assert err == ""


def test_an_internal_error_shows_its_location_and_with_debug_its_traceback(capsys: pytest.CaptureFixture[str]):
    with pytest.raises(ZeroDivisionError) as caught:
        raise ZeroDivisionError("a gauge of nothing")
    assert error_exit.report_error(caught.value, ["run"], "fog-coordinator", "error") == 1
    short = capsys.readouterr().err
    assert error_exit.report_error(caught.value, ["run", "--debug"], "fog-coordinator", "error") == 1
    long = capsys.readouterr().err
    assert short.startswith(
        "error: ZeroDivisionError: a gauge of nothing (internal error in fog-coordinator in test_guard.py:"
    )
    assert "Traceback" in long and "Traceback" not in short


def test_only_a_usage_error_is_explained():
    assert error_exit.usage_error(ValueError("x"), "fog-coordinator") is None
    import click

    found = error_exit.usage_error(click.UsageError("No such option: --nope."), "fog-coordinator")
    assert str(found) == "No such option: --nope; see `fog-coordinator --help`"


def test_an_inbox_returns_items_in_order_and_none_on_timeout():
    inbox: Inbox[int | StopRequested] = Inbox()
    assert inbox.next(-1.0) is None
    inbox.put(1)
    inbox.put(2)
    assert (inbox.next(0.0), inbox.next(0.0), inbox.next(0.0)) == (1, 2, None)


def test_a_stop_signal_is_put_into_the_inbox():
    inbox: Inbox[StopRequested] = Inbox()
    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        stop_on_signals(inbox.put)
        os.kill(os.getpid(), signal.SIGTERM)
        assert inbox.next(5.0) == StopRequested()
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def test_the_watchdog_is_notified_every_third_of_its_timeout(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("WATCHDOG_USEC", raising=False)
    assert WatchdogNotifier().next_at is None
    monkeypatch.setenv("WATCHDOG_USEC", "30000000")
    monkeypatch.delenv("WATCHDOG_PID", raising=False)
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    watchdog = WatchdogNotifier()
    watchdog.notify_if_due(100.0)
    assert watchdog.next_at == 110.0
    watchdog.notify_if_due(105.0)
    assert watchdog.next_at == 110.0
