"""The options and the log of `aip up --foreground`, the recorded gateway, and the systemd unit. No platform is started."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from aip.actors.records.platform import PlatformRecord
from aip.actors.serving import deployment as serving
from aip.cli.foreground import is_logged, last_words
from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.consensus.file_treatment import Treatment, treatment_of
from aip.errors import UsageError
from aip.gateway import lifecycle
from aip.gateway.transport.listen import Endpoint
from aip.storage import stores
from aip.storage.settings import Home

UNIT = Path(__file__).parents[2] / "configs" / "systemd" / "aip.service"
OPENING = lifecycle.Opening(Endpoint("127.0.0.1", 8701), replicas=2)


@pytest.fixture
def home(tmp_path: Path) -> Home:
    made = Home(tmp_path / "home")
    made.make()
    made.platform.mkdir(exist_ok=True)
    made.state.mkdir(exist_ok=True)
    return made


@pytest.fixture
def deployed(monkeypatch: pytest.MonkeyPatch) -> list[serving.Deployment]:
    found: list[serving.Deployment] = []
    monkeypatch.setattr(serving, "up", lambda _, wanted: found.append(wanted))
    return found


@pytest.mark.parametrize(
    ("words", "fault"),
    [
        ("--foreground --idle-stop 2h", "never stops when idle"),
        ("--drain 1m", "needs --foreground"),
        ("--gateway 0.0.0.0:8000", "refuses plain HTTP"),
        *((f"--gateway {one}", "HOST:PORT") for one in ("8000", ":8000", "host:0", "host:65536", "::1:80")),
    ],
)
def test_options_that_cannot_be_obeyed_are_refused(home: Home, words: str, fault: str) -> None:
    done = CliRunner().invoke(aip, ["up", *words.split()], obj=Session(home=home))
    assert (done.exit_code, fault in done.stderr) == (2, True)


@pytest.mark.parametrize(
    ("kind", "detail", "expected"),
    [
        ("process.ended", {"exit": "abnormal"}, True),
        ("process.ended", {"exit": "normal"}, False),
        ("process.started", {}, False),
        ("supervisor.gave_up", {}, True),
        ("kill", {}, True),
        ("node.lost", {}, True),
        ("message.refused", {"kind": "kill"}, False),
    ],
)
def test_only_the_health_of_the_platform_is_logged(kind: str, detail: dict[str, str], expected: bool) -> None:
    assert is_logged({"kind": kind, "detail": detail}) is expected


def test_the_errors_of_a_dead_ray_are_logged_before_its_folder_goes(tmp_path: Path) -> None:
    (logs := tmp_path / "r" / "session_2027" / "logs").mkdir(parents=True)
    (logs / "raylet.err").write_bytes(b"out of memory \xff\n")
    record = PlatformRecord("id", "", "", 0, 0.0, str(tmp_path))
    assert list(last_words(record)) == ["raylet: out of memory \ufffd"]


def test_a_gateway_reopens_with_its_options_and_the_current_settings(
    home: Home, deployed: list[serving.Deployment]
) -> None:
    assert lifecycle.reopen_gateway(home) == ""
    lifecycle.open_gateway(home, OPENING)
    (home.root / "gateway.yaml").write_text("url: https://agents.example.com")
    assert lifecycle.reopen_gateway(home) == "http://127.0.0.1:8701"
    first, again = deployed
    assert (again.places, again.replicas, again.url) == (first.places, 2, "https://agents.example.com")
    assert treatment_of(stores.GATEWAY.path) is Treatment.WHOLE


@pytest.mark.parametrize(
    ("words", "is_local"),
    [
        *((f"--host={host}", True) for host in ("127.0.0.1", "127.0.0.2", "::1", "localhost")),
        *((f"--host={host}", False) for host in ("0.0.0.0", "::", "", "0", "192.0.2.1", "localhost.example")),
        ("--serve-port=8000", False),
    ],
)
def test_plain_http_beyond_loopback_needs_a_proxy_that_ends_tls(
    home: Home, deployed: list[serving.Deployment], words: str, is_local: bool
) -> None:
    done = CliRunner().invoke(aip, ["gateway", "up", words], obj=Session(home=home))
    assert (done.exit_code, len(deployed)) == ((0, 1) if is_local else (2, 0))
    assert ("AIP_BEHIND_TLS_PROXY=yes" in done.stderr) is not is_local
    done = CliRunner().invoke(aip, ["gateway", "up", words, "--behind-tls-proxy"], obj=Session(home=home))
    assert done.exit_code == 0
    assert lifecycle.reopen_gateway(home)


def test_a_certificate_covers_the_gateways_port_but_not_that_of_haproxy() -> None:
    endpoint = Endpoint("0.0.0.0", 8443, "server.pem")
    lifecycle.Opening(endpoint).check()
    with pytest.raises(UsageError, match="plain HTTP at port 8000"):
        lifecycle.Opening(endpoint, serve_port=8000).check()


def test_a_plain_gateway_of_an_earlier_release_reopens_only_behind_a_proxy(
    home: Home, deployed: list[serving.Deployment], monkeypatch: pytest.MonkeyPatch
) -> None:
    stores.GATEWAY.at(home).write_text('{"endpoint": {"host": "0.0.0.0", "port": 8000}}')
    with pytest.raises(UsageError, match="refuses plain HTTP"):
        lifecycle.reopen_gateway(home)
    monkeypatch.setenv("AIP_BEHIND_TLS_PROXY", "yes")
    assert (lifecycle.reopen_gateway(home), len(deployed)) == ("http://0.0.0.0:8000", 1)


def test_a_gateway_can_be_closed_while_no_platform_runs(
    home: Home, deployed: list[serving.Deployment]
) -> None:
    lifecycle.open_gateway(home, OPENING)
    assert [lifecycle.close_gateway(home), lifecycle.close_gateway(home)] == [True, False]
    assert (lifecycle.reopen_gateway(home), len(deployed)) == ("", 1)


@pytest.mark.parametrize(
    ("record", "fault"),
    [
        ('{"endpoint": {"host": "::1", "port": 8701, "certificate": "gone.pem"}}', "certificate"),
        ('{"endpoint": ', "cannot be read"),
    ],
)
def test_a_gateway_that_cannot_reopen_is_reported_and_never_opens_without_tls(
    home: Home,
    deployed: list[serving.Deployment],
    capsys: pytest.CaptureFixture[str],
    record: str,
    fault: str,
) -> None:
    (home.root / stores.GATEWAY.path).write_text(record)
    Session(home=home).reopen_gateway()
    assert fault in capsys.readouterr().err
    assert deployed == []


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd")
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    unit = tmp_path / UNIT.name
    unit.write_text(UNIT.read_text().replace("/opt/aip/bin/aip", sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    assert [line for line in done.stderr.splitlines() if UNIT.name in line] == []
