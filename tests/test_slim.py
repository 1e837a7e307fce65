"""The slim distribution runs its main job without any extra, and names the extra for the rest. No test needs a network."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from wheel_kit import build, clone, install, run_desk

from aip.base.system.extras import SLIM

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: desk}
models:
  writer: {base_url: "http://127.0.0.1:9/v1", model: small, prices: {input: 1, output: 1}}
"""
AGENTS = """
import aip


class Remembering(aip.LLMAgent):
    model = "writer"
    memory = {"per_person": True}


class Clerk(aip.Agent):
    @aip.capability
    async def note(self, ctx: aip.Context) -> None:
        await ctx.memory("notes").remember(text="Ada likes lamps.")
"""


class Shell:
    """A user's folder and data directory, with an environment that has only the slim distribution and what it requires."""

    def __init__(self, python: Path, place: Path) -> None:
        self.python, self.folder, self.home = python, place / "shop", place / "home"
        self.folder.mkdir()
        self.environment = {name: text for name, text in os.environ.items() if not name.startswith("PYTHON")}
        self.environment["AIP_HOME"] = str(self.home)

    def run(self, *words: str, code: int = 0) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            [self.python, *words],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == code, f"{words}\n{done.stdout}\n{done.stderr}"
        return done

    def aip(self, *words: str, code: int = 0) -> str:
        return self.run("-m", "aip", *words, code=code).stdout

    def error_of(self, program: str) -> str:
        """Run a program that must raise an error of AIP, and return the error's text and hint."""
        body = "".join(f"    {line}\n" for line in program.splitlines())
        return self.run(
            "-c", f"import aip\ntry:\n{body}except aip.AIPError as e:\n    print(e, e.hint)"
        ).stdout

    def write_plan(self, rest: str) -> None:
        (self.folder / "agents.py").write_text(AGENTS)
        (self.folder / "plan.yaml").write_text(PLAN + rest)


def command_for(extra: str) -> str:
    return f"pip install '{SLIM}[{extra}]'"


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    place = tmp_path_factory.mktemp("slim")
    install(build(place, clone(place / "source") / "configs" / "slim"), place / "venv")
    return place / "venv" / "bin" / "python"


@pytest.fixture
def shell(python: Path) -> Iterator[Shell]:
    with tempfile.TemporaryDirectory(prefix="aip-slim-") as place:
        yield Shell(python, Path(place))


def test_an_embedded_agent_pays_once_through_a_rule_an_approval_and_a_crash(shell: Shell) -> None:
    run_desk(shell.aip, shell.python, shell.folder, shell.environment)


def test_the_check_of_a_plan_names_each_missing_extra(shell: Shell) -> None:
    shell.write_plan("""
  cloudy: {base_url: "https://x.openai.azure.com/openai/v1", model: small, api_key: "cloud:azure", prices: {input: 1, output: 1}}
tools:
  clock: {command: [clock], allow: ["*"]}
agents:
  partner: {use: "a2a://localhost:9/agent"}
  notes: {use: "aip.memory:Memory", key: notes}
""")
    checked = shell.run("-m", "aip", "plan", "check", "plan.yaml", code=3).stderr
    embedded = shell.error_of("aip.embed('plan.yaml').open()")
    for extra in ("azure", "mcp", "a2a", "memory"):
        assert command_for(extra) in checked
        assert command_for(extra) in embedded


@pytest.mark.parametrize(
    ("agent", "key"),
    [
        ('{use: "agents:Remembering"}', "memory"),
        pytest.param(
            '{use: "aip:LLMAgent", config: {model: writer, memory: {recall: 3}}}',
            "memory",
            marks=pytest.mark.nightly,
        ),
        pytest.param(
            '{use: "aip:LLMAgent", config: {model: writer, knowledge: handbook}}',
            "knowledge",
            marks=pytest.mark.nightly,
        ),
    ],
)
def test_a_setting_that_needs_a_memory_is_refused(shell: Shell, agent: str, key: str) -> None:
    shell.write_plan(f"agents:\n  support: {agent}\n")
    (shell.folder / "handbook").mkdir()
    (shell.folder / "handbook" / "returns.md").write_text("Returns are free.")
    for said in (
        shell.run("-m", "aip", "plan", "check", "plan.yaml", code=3).stderr,
        shell.error_of("aip.embed('plan.yaml').open()"),
    ):
        assert f"support: `{key}` needs the extra `memory`" in said


@pytest.mark.nightly
def test_code_that_uses_a_memory_fails_and_stores_nothing(shell: Shell) -> None:
    shell.write_plan('agents:\n  clerk: {use: "agents:Clerk"}\n')
    said = shell.error_of(
        "with aip.embed('plan.yaml') as platform:\n    platform.call('desk.clerk/ada', 'note')"
    )
    assert command_for("memory") in said
    assert not (shell.home / "memory").exists()


@pytest.mark.parametrize(
    ("name", "text", "extra"),
    [
        ("aip.yaml", "opa: {url: 'http://127.0.0.1:9'}", "opa"),
        pytest.param("memory/default/notes/journal", "", "memory", marks=pytest.mark.nightly),
        pytest.param("keys/recovery.json", "{}", "keys", marks=pytest.mark.nightly),
    ],
)
def test_a_data_directory_that_needs_an_extra_is_refused(
    shell: Shell, name: str, text: str, extra: str
) -> None:
    shell.write_plan('agents:\n  clerk: {use: "agents:Clerk"}\n')
    shell.home.mkdir(mode=0o700)
    (shell.home / name).parent.mkdir(parents=True, exist_ok=True)
    (shell.home / name).write_text(text)
    assert command_for(extra) in shell.error_of("aip.embed('plan.yaml').open()")
    assert (shell.home / name).read_text() == text


@pytest.mark.parametrize(
    ("command", "extra"),
    [
        ("up", "ray"),
        ("keys list", "keys"),
        *(
            pytest.param(text, "ray", marks=pytest.mark.nightly)
            for text in ("gateway up", "dev", "submit plan.yaml")
        ),
    ],
)
def test_a_command_names_its_missing_extra(shell: Shell, command: str, extra: str) -> None:
    shell.write_plan('agents:\n  clerk: {use: "agents:Clerk"}\n')
    said = shell.run("-m", "aip", *command.split(), code=2).stderr
    assert command_for(extra) in said
    assert "Traceback" not in said


def test_the_public_names_load_and_the_routes_name_their_extra(shell: Shell) -> None:
    program = (
        "import agent_infrastructure_platform\n[getattr(aip, name) for name in aip.__all__]\naip.routes()"
    )
    assert command_for("web") in shell.error_of(program)


CONSOLE = """
import aip, time
from fastapi import FastAPI
from starlette.testclient import TestClient
from aip.gateway.access.staff import ALLOWED
from aip.gateway.on_demand import OnDemand

(web := FastAPI()).mount("/aip", aip.routes(console=True))
with aip.embed("plan.yaml") as platform, TestClient(web) as browser:
    platform.as_user(7, app="shop").chat.send("Hello", agent="desk.support")
    while not (rows := platform.transcripts()["transcripts"]):
        time.sleep(0.05)
    link = platform.console_link(1, app="shop", role="admin", reads_conversations=True)
    key = browser.post("/aip/v1/console/keys", json={"code": link.partition("=")[2]}).json()["key"]
    browser.headers["Authorization"] = f"Bearer {key}"
    known = dict(run=platform.runs()[0]["run"], id=rows[0]["id"], task="a", sha256="0" * 64, conversation="a", turn="a")
    for path in ALLOWED["GET"].replace("runs/{run}/watch", "").split():
        print(path, browser.get(f"/aip/v1/{path.format(**known)}").status_code)
    print("page", browser.get(link).status_code)
    with TestClient(OnDemand(platform.home)) as gateway:
        print("logins", gateway.get("/v1/logins", headers={"Authorization": f"Bearer {KEY}"}).status_code)
"""


@pytest.mark.nightly
def test_the_console_needs_only_the_extra_web(python: Path, tmp_path: Path) -> None:
    install(next(python.parents[2].glob("*.whl")), tmp_path / "venv", "web")
    with tempfile.TemporaryDirectory(prefix="aip-slim-") as place:
        shell = Shell(tmp_path / "venv" / "bin" / "python", Path(place))
        shell.write_plan('agents:\n  support: {use: "aip.models:LLMAgent", config: {model: writer}}\n')
        key = json.loads(shell.aip("project", "key", "default", "-o", "json"))["key"]
        done = shell.run("-c", f"KEY = {key!r}{CONSOLE}")
    statuses = dict(line.split() for line in done.stdout.splitlines())
    assert statuses.pop("chat/memory") == "501"  # The page names the missing extra.
    assert {path: status for path, status in statuses.items() if status not in ("200", "400", "404")} == {}
    pages = (
        "page logins project services spending runs/{run}/activity messages transcripts/{id}/tree approvals"
    )
    assert {statuses[path] for path in pages.split()} == {"200"}


@pytest.mark.nightly
def test_a_missing_secret_says_that_the_keyring_was_not_searched(shell: Shell) -> None:
    assert command_for("keys") in shell.error_of("import aip.secret\naip.secret.resolve('secret:ABSENT')")
    shell.run("-c", "import aip.secret; aip.secret.keep_in_file('OLD', 'x')")
    removed = shell.run("-m", "aip", "secret", "rm", "OLD")
    assert command_for("keys") in " ".join((removed.stdout + removed.stderr).split())


@pytest.mark.nightly
def test_the_doctor_and_the_version_do_without_ray(shell: Shell) -> None:
    assert "ray" not in json.loads(shell.aip("version", "-o", "json"))
    assert "slim, without the extras a2a, keys, mcp, memory, opa, ray, web" in shell.aip("doctor")
