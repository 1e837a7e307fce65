"""`aip policy serve`: a process of its own, asked over the network by a plain HTTP client and by OPA's own."""

from __future__ import annotations

import asyncio
import gc
import http.client
import importlib
import json
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from opa_kit import ROOT, TOKEN, served, server

from aip.cli.main import aip
from aip.errors import ExtraMissing
from aip.governance.policy import rollout
from aip.governance.policy.bundle import Bundle, from_files
from aip.governance.policy.decision import BundleRejected
from aip.protocols.opa import app, server as in_force
from aip.protocols.opa.compiler import Regorus
from aip.protocols.opa.errors import Rejected
from aip.protocols.opa.regorus import RegorusInterpreter, _unfreed
from aip.protocols.opa.server import PolicyFollower
from aip.storage.settings import Home


def bundle(revision: str, allow: str = "true") -> Bundle:
    manifest = json.dumps({"revision": revision, "roots": ["aip"]}).encode()
    rules = f'package aip\n\ndecision := {{"allow": {allow}}}\n'.encode()
    return from_files({"aip/rules.rego": rules, ".manifest": manifest})


def bring(home: Home, found: Bundle) -> None:
    """Into force, as `aip policy reload` does it after the load gate."""
    place = rollout.folder(home)
    version = rollout.save_bundle(place, found)
    rollout.save_versions(place, rollout.load_versions(place).stage(version).activate())


@contextmanager
def process(home: Path, *options: str) -> Iterator[tuple[int, subprocess.Popen[str]]]:
    """The command, and the port that it says."""
    command = [sys.executable, "-m", "aip.cli", "policy", "serve", "--port", "0", *options]
    paths = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
    environment = {**os.environ, "AIP_HOME": str(home), "OPA_TOKEN": TOKEN, "PYTHONPATH": paths}
    pipe: Any = subprocess.PIPE
    running = subprocess.Popen(command, env=environment, stdout=pipe, stderr=pipe, text=True, cwd=home)
    try:
        assert running.stderr is not None
        said = re.search(r"at http://127\.0\.0\.1:(\d+)", running.stderr.readline())
        assert said is not None
        yield int(said[1]), running
    finally:
        running.kill()
        running.communicate()


def ask(port: int, method: str, path: str, body: Any = None, token: str = TOKEN) -> tuple[int, Any]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    try:
        connection.request(method, path, body, {"Authorization": f"Bearer {token}"})
        response = connection.getresponse()
        return response.status, json.loads(response.read())
    finally:
        connection.close()


def test_the_policy_in_force_answers_until_the_process_is_asked_to_end(tmp_path: Path) -> None:
    bring(Home(tmp_path), bundle("r1"))
    with process(tmp_path, "--log-decisions") as (port, running):
        assert ask(port, "GET", "/health?bundles", token="none") == (200, {})
        assert ask(port, "GET", "/v1/status", token="another one, just as long")[0] == 401
        status, told = ask(port, "POST", "/v1/data/aip/decision?provenance", '{"input": {"kind": "call"}}')
        assert (status, told["result"]) == (200, {"allow": True})
        assert told["provenance"]["bundles"]["aip"]["revision"] == "r1"

        client = importlib.import_module("opa_client.opa").OpaClient(host="127.0.0.1", port=port, token=TOKEN)
        assert client.check_health()
        assert client.query_rule({"kind": "call"}, "aip", "decision")["result"] == {"allow": True}
        client.close_connection()

        running.send_signal(signal.SIGINT)
        out, err = running.communicate(timeout=30)
    assert (running.returncode, err) == (0, "")
    events = [json.loads(line) for line in out.splitlines()]
    assert [event["input"] for event in events] == [{"kind": "call"}] * 2
    assert events[0]["decision_id"] == told["decision_id"]


@pytest.mark.parametrize(
    ("given", "problem"),
    [
        ((), "no secret OPA_TOKEN"),
        (("--token", "SHORT"), "at least 16 characters"),
        (
            ("--host", "192.0.2.1", "--token", "LONG"),
            "refuses plain HTTP at 192.0.2.1",
        ),  # RFC 5737: nobody's.
        (("--host", "localhost", "--token", "LONG"), "localhost is not an IP address"),
    ],
)
def test_invalid_serve_options_exit_with_a_message(
    given: tuple[str, ...],
    problem: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    bring(Home(tmp_path), bundle("r1"))
    monkeypatch.setenv("PYTHON_KEYRING_BACKEND", "keyring.backends.null.Keyring")
    monkeypatch.delenv("OPA_TOKEN", raising=False)
    monkeypatch.setenv("SHORT", "abc")
    monkeypatch.setenv("LONG", TOKEN)
    with pytest.raises(SystemExit) as ended:
        aip.main(["policy", "serve", "--home", str(tmp_path), "--port", "0", *given])
    assert ended.value.code == 2
    assert problem in capsys.readouterr().err


# The policy in force --------------------------------------------------------------------------------------------------


@pytest.fixture(autouse=True)
def hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_force, "LOOK_EVERY_S", 0.001)


def test_shipped_policy_is_served_by_default(tmp_path: Path) -> None:
    assert PolicyFollower(Home(tmp_path), {}).bundle.digest == rollout.read(rollout.shipped()).digest


async def test_a_policy_that_comes_into_force_is_served_from_then_on(tmp_path: Path) -> None:
    home = Home(tmp_path)
    bring(home, bundle("r1"))
    found = PolicyFollower(home, {})
    engine = app(found.server, token=TOKEN).state.engine
    assert await engine.run(lambda server: server.value(("aip", "decision"), {})) == {"allow": True}
    following = asyncio.ensure_future(found.follow(engine))
    bring(home, bundle("r2", "false"))
    async with asyncio.timeout(60):
        while await engine.run(lambda server: server.revision) == "r1":
            await asyncio.sleep(0.001)
    following.cancel()
    assert await engine.run(lambda server: server.value(("aip", "decision"), {})) == {"allow": False}
    await engine.close()


async def test_a_new_policy_on_which_the_engines_disagree_ends_the_service(tmp_path: Path) -> None:
    home = Home(tmp_path)
    bring(home, bundle("r1"))
    found = PolicyFollower(home, {})
    engine = app(found.server, token=TOKEN).state.engine
    following = asyncio.ensure_future(found.follow(engine))
    await asyncio.sleep(0)
    bring(home, bundle("r2", 'count("😀") == 1'))  # regorus counts two UTF-16 units.
    async with asyncio.timeout(60):
        with pytest.raises(BundleRejected, match="cannot serve r2"):
            await following
    await engine.close()
    with pytest.raises(BundleRejected, match="decides differently"):
        PolicyFollower(home, {})


def test_a_thread_may_collect_the_interpreter_of_another_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """The traceback of a rejected module holds its interpreter, and the garbage collector runs in any thread."""
    errors: list[Any] = []
    monkeypatch.setattr(sys, "unraisablehook", errors.append)
    with pytest.raises(Rejected) as rejected:
        Regorus({"broken.rego": "package broken\n\nvalue := (\n"}, {})
    cycle: list[Any] = [rejected]
    cycle.append(cycle)
    gc.disable()
    try:
        del rejected, cycle
        with ThreadPoolExecutor(1) as other:
            other.submit(gc.collect).result()
    finally:
        gc.enable()
    assert errors == []
    assert _unfreed[threading.get_native_id()]
    RegorusInterpreter()
    assert not _unfreed[threading.get_native_id()]


def test_without_its_extra_the_server_names_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "regorus", None)
    with pytest.raises(ExtraMissing, match="opa-server"):
        PolicyFollower(Home(tmp_path), {})


# Limits ---------------------------------------------------------------------------------------------------------------


def test_rate_limited_client_gets_429_and_is_served_a_second_later(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0.0
    monkeypatch.setattr(importlib.import_module("aip.protocols.opa.app"), "REQUESTS_PER_S_MAX", 2)
    made = app(server, token=TOKEN, clock_ns=lambda: int(now_s * 1e9))
    with served(made) as port:
        assert [ask(port, "GET", "/health")[0] for _ in range(4)] == [200, 200, 429, 429]
        now_s = 1.0
        assert ask(port, "GET", "/health") == (200, {})


def test_incomplete_request_body_times_out_with_408(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importlib.import_module("aip.protocols.opa.app"), "REQUEST_S_MAX", 0.05)
    with served(app(server, token=TOKEN)) as port:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
        connection.putrequest("POST", "/v1/data/aip")
        connection.putheader("Authorization", f"Bearer {TOKEN}")
        connection.putheader("Content-Length", "100")
        connection.endheaders(b"{")
        assert connection.getresponse().status == 408
        connection.close()
