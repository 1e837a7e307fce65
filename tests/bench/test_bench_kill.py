"""The kill benchmark: each arrival is recorded once, with its time, and the rows fit the records."""

from __future__ import annotations

import itertools
import socket
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from bench_rows import bare_http, kill, sink

from aip.governance.effects.configuration import parse_yaml
from aip.orchestration.parse import parse

POST = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\n\r\nabc"


@pytest.mark.parametrize(
    "parts",
    [
        [POST] * 3,
        [POST * 3],
        [POST[:10], POST[10:] + POST, POST],
        [POST * 2 + POST[:-1], POST[-1:]],
        [bytes([byte]) for byte in POST * 3],
    ],
)
def test_the_sink_records_each_request_once_however_its_bytes_are_split(
    parts: list[bytes], tmp_path: Path
) -> None:
    words = sink.page(tmp_path / "page")
    requests = sink.Requests(words)
    answers = sum(requests.received(part, moment) for moment, part in enumerate(parts, 1))
    assert (words[0], answers) == (3, 3)
    assert 1 == words[1] <= words[2] <= words[3] <= len(parts)


def test_arrival_time_is_the_kernel_timestamp() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = socket.create_connection(server.getsockname())
        served, _ = server.accept()
    with client, served:
        served.setsockopt(socket.SOL_SOCKET, sink.SO_TIMESTAMPNS, 1)
        until_s, ancillary = time.monotonic() + 10, []
        while (
            not ancillary and time.monotonic() < until_s
        ):  # The kernel begins to stamp packets when it has time to.
            client.sendall(POST)
            _, ancillary, _, _ = served.recvmsg(1_000, 100)
        began_ns = time.monotonic_ns()
        client.sendall(POST)
        sent_ns = time.monotonic_ns()
        time.sleep(0.05)
        _, ancillary, _, _ = served.recvmsg(1_000, 100)
    slack_ns = 1_000_000  # Two clocks are read one after the other.
    assert began_ns - slack_ns < sink.moment_ns(ancillary) < sent_ns + slack_ns


def test_a_pause_between_the_two_clocks_does_not_move_an_arrival(monkeypatch: pytest.MonkeyPatch) -> None:
    readings_ns = itertools.chain([1_000_000], itertools.repeat(5_000_000))
    clocks = SimpleNamespace(monotonic_ns=readings_ns.__next__, time_ns=lambda: 7 * 10**9 + next(readings_ns))
    monkeypatch.setattr(sink, "time", clocks)
    assert sink.moment_ns([(socket.SOL_SOCKET, sink.SO_TIMESTAMPNS, sink._TIMESPEC.pack(7, 900))]) == 900


def test_the_bare_http_baseline_posts_to_the_sink(tmp_path: Path) -> None:
    with kill._sink(tmp_path / "page") as (port, words):
        found = bare_http.post(port, 0.1)
        assert found.per_s > 0
        while (
            words[0] < bare_http.CONNECTIONS
        ):  # Each connection has sent a request, which the sink may read later.
            time.sleep(0.01)


def test_arrivals_after_a_moment_are_listed_newest_first(tmp_path: Path) -> None:
    words = sink.page(tmp_path / "page")
    for index, moment in enumerate([10, 20, 30, 40], 1):
        words[index] = moment
    words[0] = 4
    assert kill._after(words, 25) == [40, 30]
    assert kill._after(words, 40) == []
    assert kill._after(words, 5) == [40, 30, 20, 10]


def test_the_sink_runs_in_its_own_process_and_shares_its_counters(tmp_path: Path) -> None:
    import http.client

    with kill._sink(tmp_path / "page") as (port, words):
        connection = http.client.HTTPConnection("127.0.0.1", port)
        for _ in range(3):
            connection.request("POST", "/", b"abc")
            assert connection.getresponse().read() == b""
        connection.close()
        assert words[0] == 3


def test_the_kill_benchmarks_plan_and_connectors_parse() -> None:
    text = kill.PLAN.format(
        density=10, agents=10, per_s=5, each=1, folder="/tmp/x", url="http://127.0.0.1:1/"
    )
    assert parse(text.encode(), "plan.yaml").agents["sender"].effects == ("sink",)
    assert list(parse_yaml(kill.EFFECTS.format(port=1, concurrency=1).encode()).connectors) == ["sink"]


def heard(way: str, late_ms: float, *, named: bool = False) -> kill.Heard:
    return kill.Heard(way, 1.0, late_ms, int(late_ms > 0), 7, named)


def test_rows_report_the_worst_order_and_exclude_a_gateway_reported_as_unresponsive() -> None:
    orders = [heard(way, late) for way in kill.WAYS for late in (0.0, 2.0, 4.0)]
    orders.append(heard("the gateway is frozen", 900.0, named=True))
    tally = {"offered": 100, "done": 20, "refused.killed": 80}
    flow = kill.Flow(2.0, 30, tally, gateway_cpu_s=0.006, platform_cpu_s=0.03)
    found = kill.Measured(10_000, 2, bare_http.Posted(60.0, 20.0), flow, orders, stale=1, done=20, raced=3)
    rows = {row.row: row for row in kill.rows_of(found)}
    for way in kill.WAYS:
        row = rows[f"last arrival after `aip kill`, {way}, p99"]
        assert (row.value, row.goal, row.high) == (4.0, kill.GOAL_MS, 4.0)
    assert "not counted" in row.note
    assert rows["effects committed with a stale epoch"].plain()["met"] is False
    assert (rows["effects offered"].value, rows["effects committed"].value) == (50.0, 15.0)
    assert "80 refused.killed" in rows["effects committed"].note
    assert rows["effects committed"].plain()["ratio"] == 0.25
    assert rows["processor time of an effect, gateway"].plain()["ratio"] == 10.0
