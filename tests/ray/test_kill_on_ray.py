"""The kill switch on the real platform: its own death on the way, a receiver told, an agent that does not let go."""

from __future__ import annotations

import concurrent.futures
import contextlib
import http.server
import json
import os
import signal
import threading
import time
from typing import ClassVar

import pytest
from ray_kit import at_work, kill9, pids, until

from aip.actors.records.health import read_all
from aip.errors import AgentLost, AIPError, Killed
from aip.governance.audit.segments import log_path, read
from aip.governance.kill import Level, operations

pytestmark = pytest.mark.ray


class Pager(http.server.BaseHTTPRequestHandler):
    heard: ClassVar[list[dict]] = []

    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        Pager.heard.append(json.loads(body))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *words):
        return


@pytest.fixture
def pager(home):
    """A receiver of notifications, in the platform's configuration."""
    server = http.server.HTTPServer(("127.0.0.1", 0), Pager)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    settings, secret = home.root / "aip.yaml", home.root / "secrets" / "PAGER"
    secret.parent.mkdir(mode=0o700, exist_ok=True)
    secret.touch(mode=0o600)
    secret.write_text("a shared secret of twenty-four bytes and more")
    url = f"http://127.0.0.1:{server.server_port}/"
    before = settings.read_text()
    settings.write_text(
        f"{before}\nnotify: {{receivers: {{pager: {{webhook: {{url: '{url}', secret: 'secret:PAGER'}}}}}}}}\n"
    )
    Pager.heard.clear()
    yield Pager.heard
    settings.write_text(before)
    secret.unlink()
    server.shutdown()
    server.server_close()


def restart_kill_switch(platform):
    before = pids(platform)["kill"]
    kill9(before)
    until(lambda: pids(platform).get("kill") not in (None, before))


def test_pause_during_a_kill_switch_outage_holds_and_is_notified_and_audited(platform, deploy, home, pager):
    address = deploy("agents:Counter/paused")
    assert platform.call(address, "add", {"amount": 1}) == 1
    kill9(pids(platform)["kill"])
    operations.raise_order(home, address, "test", "user:ada", time.time(), Level.PAUSE)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        try:
            waiting = pool.submit(platform.call, address, "add", {"amount": 1})
            assert platform.call("counter/free", "add", {"amount": 1}) >= 1
            told = until(lambda: [event for event in pager if event["subject"] == address])
            assert not waiting.done()
        finally:
            operations.lift_alone(home, address, "test", "ada", time.time())
        assert waiting.result() == 2
    assert told[0]["data"]["level"] == "pause"
    until(lambda: [event for event in pager if event["type"] == "dev.aip.kill.lowered"])
    log = log_path(home.audit)
    until(lambda: {"kill", "kill.lifted"} <= {e["kind"] for e in read(log) if e["subject"] == address})
    pager.clear()
    restart_kill_switch(platform)
    operations.raise_order(home, "nobody/here", "test", "user:ada", time.time(), Level.PAUSE)
    operations.lift_alone(home, "nobody/here", "test", "ada", time.time())
    until(lambda: len(pager) == 2)
    assert [event["subject"] for event in pager] == ["nobody/here"] * 2


def test_a_cell_whose_agent_holds_on_after_its_kill_is_ended_and_its_neighbours_come_back(
    platform, deploy, home
):
    """K2."""
    address = deploy("agents:Counter/deaf")
    before = platform.call(address, "where")
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        call = pool.submit(platform.call, address, "block", {"seconds": 29})
        until(lambda: any("/deaf" in page.blocked_by for page in read_all(home.platform / "health")))
        operations.raise_order(home, address, "test", "user:ada", time.time())
        try:
            with pytest.raises(AIPError):
                call.result()
            # Sooner than it would have let go by itself, and than the watchdog would have ended it.
            with contextlib.suppress(AgentLost):  # Unless it still waited here, behind the cancellation (D5).
                assert platform.call("counter/neighbour", "where") != before
            after = platform.call("counter/neighbour", "where")
        finally:
            operations.lift_alone(home, address, "test", "ada", time.time())
    assert after != before
    assert address in kill_of(home, before)["agents"]


def test_a_frozen_cell_is_ended_for_its_agent_that_was_killed_and_comes_back(platform, deploy, home):
    address = deploy("agents:Counter/frozen")
    before = platform.call(address, "where")
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        call = pool.submit(platform.call, address, "sleep", {"seconds": 50})
        at_work(platform, "/frozen")
        os.kill(before, signal.SIGSTOP)
        operations.raise_order(home, address, "test", "user:ada", time.time())
        try:
            with pytest.raises(Killed):
                call.result()
            # Its neighbours do not wait for the watchdog: a thread of a process that is stopped as a whole.
            cell = cell_of(home, before)
            until(lambda: pids(platform).get(cell) not in (None, before))
        finally:
            operations.lift_alone(home, address, "test", "ada", time.time())
    assert platform.call(address, "where") != before
    assert kill_of(home, before)["silent_s"] > 0


def kill_of(home, pid: int) -> dict:
    """Wait for the audit entry that says that a kill order ended this process. The node agent sends it after the SIGKILL."""

    def found():
        kills = [e["detail"] for e in read(log_path(home.audit)) if e["kind"] == "cell.killed_by_order"]
        return next((detail for detail in kills if detail["pid"] == pid), None)

    return until(found)


def cell_of(home, pid: int) -> str:
    """The name of the cell that this was, whichever generation lives by now. The log has it a moment after its start."""

    def found():
        started = [e for e in read(log_path(home.audit)) if e["kind"] == "process.started"]
        return next((e["subject"] for e in started if e["detail"]["pid"] == pid), None)

    return until(found)
