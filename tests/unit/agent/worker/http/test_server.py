"""Clients that send too much, too slowly, or too many at once."""

import contextlib
import re
import select
import threading
import tracemalloc
import zlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.echo_server import INFER_PATH, echo_server, fetch, read_response, request_body, request_head, send_raw

HOLD = request_body({"id": "hold"})


def posted(url, content):
    return send_raw(url, request_head(f"Content-Length: {len(content)}") + content)


def ended(connection) -> bool:
    with connection, contextlib.suppress(ConnectionError):
        return connection.recv(1) == b""
    return True


def bomb(window_bits: int) -> bytes:
    """The first gigabyte of a stream of zeros."""
    packer = zlib.compressobj(9, wbits=window_bits)
    first, further = (packer.compress(bytes(1 << 20)) + packer.flush(zlib.Z_FULL_FLUSH) for _ in range(2))
    return first + further * 1023


@pytest.mark.parametrize("encoding", ["declared", "chunked", "gzip", "deflate"])
def test_a_gigabyte_body_is_refused_without_being_buffered(encoding):
    if encoding == "declared":
        lines, chunks = ["Content-Length: 1000000000"], [bytes(100_000)] * 10_000
    elif encoding == "chunked":
        lines, chunks = ["Transfer-Encoding: chunked"], [b"%x\r\n%b\r\n" % (100_000, bytes(100_000))] * 10_000
    else:
        chunks = [bomb(31 if encoding == "gzip" else 15)]
        lines = [f"Content-Encoding: {encoding}", f"Content-Length: {len(chunks[0])}"]
    with echo_server(max_body_mb=2, client_timeout_s=600) as served:
        tracemalloc.start()
        try:
            connection = send_raw(served.url, request_head(*lines))
            for number, chunk in enumerate(chunks):
                connection.sendall(chunk)
                if number > 500 and select.select([connection], [], [], 0)[0]:  # a client that looks at the answer late
                    break
            status, answer = read_response(connection)
            assert tracemalloc.get_traced_memory()[1] < 6e6
        finally:
            tracemalloc.stop()
        assert status == 413 and "2 MB" in answer["error"] and fetch(served.url, INFER_PATH, request_body())[0] == 200


@pytest.mark.parametrize(
    ("content", "status"),
    [
        (request_head("Content-Length: 1000000000", "Expect: 100-continue"), 413),
        (b"\x16\x03\x01 hello", 400),
        (request_head("Content-Length: -1"), 400),
        (request_head("Transfer-Encoding: chunked") + b"zz\r\n", 400),
        (b"GET /" + b"a" * 20_000, 431),
        (request_head("a: " + "b" * 20_000), 431),
        (request_head(*["a: b"] * 200), 431),
    ],
    ids=range(7),
)
def test_errors_of_http_itself_are_json_and_counted(content, status, caplog):
    with echo_server() as served:
        got, answer = read_response(send_raw(served.url, content))
        assert (got, list(answer)) == (status, ["error"]) and fetch(served.url, "/v2/health/live")[0] == 200
    assert served.counters["requests"] == 1 and not caplog.records


def statuses_until_closed(connection) -> list[int]:
    with connection, connection.makefile("rb") as responses:
        return [int(status) for status in re.findall(rb"HTTP/1.1 (\d+)", responses.read())]


LIVE = b"GET /v2/health/live HTTP/1.1\r\n\r\n"
LAST = b"GET /v2/health/live HTTP/1.1\r\nConnection: close\r\n\r\n"


@pytest.mark.parametrize(
    ("content", "statuses"),
    [
        (LIVE + request_head("Content-Length: 1") + b"?" + b"GET /x HTTP/1.1\r\n\r\n" + LAST, [200, 400, 404, 200]),
        (LAST + LIVE, [200]),
        (LIVE.replace(b"1.1", b"1.0"), [200]),
        (LAST.replace(b"live", b"%6cive?probe=1"), [200]),
        (request_head("Content-Length: 300000", path="/x") + bytes(300_000) + LAST, [404, 200]),
        (request_head("Content-Length: 9000000", "Connection: close") + bytes(9_000_000), [413]),
        (b"CONNECT / HTTP/1.1\r\n\r\n", [405]),
    ],
    ids=["pipelined", "after the last", "HTTP 1.0", "quoted", "unread body", "refused body", "CONNECT"],
)
def test_the_requests_of_a_connection_are_answered_in_order(content, statuses):
    with echo_server() as served:
        assert statuses_until_closed(send_raw(served.url, content)) == statuses


def test_the_answer_to_head_has_the_length_of_the_body_but_no_body():
    with echo_server() as served, send_raw(served.url, LAST.replace(b"GET", b"HEAD")) as connection:
        with connection.makefile("rb") as responses:
            head, body = responses.read().split(b"\r\n\r\n")
        assert b"content-length: 13" in head and body == b""


def test_a_client_that_asks_first_is_told_to_send_its_body():
    content = request_body()
    with echo_server() as served:
        connection = send_raw(served.url, request_head(f"Content-Length: {len(content)}", "Expect: 100-continue"))
        assert connection.recv(100) == b"HTTP/1.1 100 Continue\r\n\r\n"
        connection.sendall(content)
        assert read_response(connection)[0] == 200


def test_a_client_that_does_not_read_its_answer_is_dropped(monkeypatch):
    monkeypatch.setattr("fog_agent.worker.http.routes.encode_answer", lambda *_: (bytes(40_000_000), []))
    with echo_server(client_timeout_s=0.5) as served, posted(served.url, request_body()) as deaf:
        deaf.recv(1)
        assert ended(send_raw(served.url, b""))  # its time has run out later
        received_bytes = 0
        with contextlib.suppress(ConnectionError):
            while chunk := deaf.recv(1 << 20):
                received_bytes += len(chunk)
        assert received_bytes < 40_000_000


def test_a_quick_batch_runs_at_once_unless_another_request_is_open(monkeypatch):
    with echo_server() as served:
        echo, runs_at_once = served.submit_request, []

        def submit_request(request, on_reply, runner):
            runs_at_once.append(runner.at_once)
            echo(request, on_reply)

        monkeypatch.setattr(served, "submit_request", submit_request)
        held, reply = posted(served.url, HOLD), served.held_replies.get(timeout=60)
        assert fetch(served.url, INFER_PATH, request_body())[0] == 200
        reply()
        assert read_response(held)[0] == 200 and runs_at_once == [True, False]


def test_a_connection_that_floods_the_server_is_closed():
    with echo_server() as served:
        assert ended(send_raw(served.url, (request_head(f"Content-Length: {len(HOLD)}") + HOLD) * 100))


def test_slow_clients_are_dropped_and_a_slow_model_is_waited_for():
    with echo_server(client_timeout_s=0.5) as served:
        patient = posted(served.url, HOLD)
        no_body, silent, dripping = (
            send_raw(served.url, content) for content in (request_head("Content-Length: 9"), b"", b"GET /")
        )
        with contextlib.suppress(ConnectionError):
            while not select.select([dripping], [], [], 0.01)[0]:
                dripping.send(b"a")
        assert ended(silent) and ended(dripping) and read_response(no_body)[0] == 408
        served.held_replies.get(timeout=60)()
        assert read_response(patient)[0] == 200


def test_idle_connections_are_evicted_and_busy_ones_are_not():
    with echo_server(max_connections=2, client_timeout_s=600) as served:
        silent = [send_raw(served.url, b"GET") for _ in range(20)]
        busy = [(posted(served.url, HOLD), served.held_replies.get(timeout=60)) for _ in range(2)]
        assert all(map(ended, silent))
        status, answer = read_response(send_raw(served.url, b""))
        assert status == 503 and "http.max_connections" in answer["error"]
        for connection, reply in busy:
            reply()
            assert read_response(connection)[0] == 200


@pytest.mark.parametrize("chunked", [False, True])
def test_a_protocol_upgrade_offer_is_ignored(chunked):
    offer, content = (
        ("Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAMAAABkAAQCAAAAAAIAAAAA"),
        request_body(),
    )
    first = request_head(*offer, "Transfer-Encoding: chunked" if chunked else f"Content-Length: {len(content)}")
    rest = b"%x\r\n%b\r\n0\r\n\r\n" % (len(content), content) if chunked else content
    with echo_server() as served:
        plain = read_response(posted(served.url, content))
        assert plain[0] == 200 and read_response(send_raw(served.url, first + rest)) == plain
        late = send_raw(served.url, first)
        assert fetch(served.url, "/v2/health/live")[0] == 200  # by now the server has read the head
        late.sendall(rest)
        assert read_response(late) == plain


def test_a_body_may_begin_with_a_byte_order_mark():
    with echo_server() as served:
        assert read_response(posted(served.url, b"\xef\xbb\xbf" + request_body())) == read_response(
            posted(served.url, request_body())
        )


def test_large_bodies_wait_for_the_budget_without_blocking_small_ones():
    with echo_server(max_body_mb=0.1, client_timeout_s=600) as served:
        busy = [(posted(served.url, HOLD.ljust(100_000)), served.held_replies.get(timeout=60)) for _ in range(2)]
        waiting = posted(served.url, request_body().ljust(100_000))
        assert (
            fetch(served.url, INFER_PATH, request_body().ljust(1000))[0] == 200
            and not select.select([waiting], [], [], 0)[0]
        )
        for connection, reply in busy:
            reply()
            read_response(connection)
        assert read_response(waiting)[0] == 200


def test_sixteen_large_requests_at_once_are_all_answered():
    with echo_server(client_timeout_s=600) as served, ThreadPoolExecutor(16) as clients:
        assert (
            list(clients.map(lambda _: fetch(served.url, INFER_PATH, request_body().ljust(1_200_000))[0], range(32)))
            == [200] * 32
        )


def test_an_unread_answer_counts_against_the_budget_until_its_connection_ends(monkeypatch):
    monkeypatch.setattr(
        "fog_agent.worker.http.routes.encode_answer", lambda *parts: (bytes(40_000_000) if parts[2].id else b"{}", [])
    )
    with echo_server(client_timeout_s=600) as served:
        with posted(served.url, request_body({"id": "long"})) as deaf:
            deaf.recv(1)
            waiting = posted(served.url, request_body().ljust(100_000))
            assert (
                fetch(served.url, INFER_PATH, request_body())[0] == 200 and not select.select([waiting], [], [], 0)[0]
            )
        assert read_response(waiting)[0] == 200


def test_a_request_that_times_out_waiting_for_the_budget_gets_503():
    with echo_server(max_body_mb=0.1, client_timeout_s=1) as served:
        busy = [(posted(served.url, HOLD.ljust(100_000)), served.held_replies.get(timeout=60)) for _ in range(2)]
        assert fetch(served.url, INFER_PATH, request_body().ljust(100_000))[0] == 503
        for connection, reply in busy:
            reply()
            read_response(connection)


def test_an_open_request_is_answered_while_the_server_closes(monkeypatch):
    monkeypatch.setattr("fog_agent.worker.http.server.SHUTDOWN_GRACE_S", 60.0)
    with echo_server() as served:
        idle, connection = send_raw(served.url, b""), posted(served.url, HOLD)
        reply = served.held_replies.get(timeout=60)
        threading.Thread(target=lambda: ended(idle) and reply()).start()
    assert read_response(connection)[0] == 200
