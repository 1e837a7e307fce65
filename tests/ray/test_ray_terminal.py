"""`aip chat` with the template `assistant`: on a pseudo-terminal, through a pipe, and as an end user at a gateway."""

from __future__ import annotations

import json
import os
import pty
import select
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

sys.path.insert(0, str(Path(__file__).parents[1] / "models"))
from ray_kit import CommandLine, until
from scripted_server import Say, Stall, scripted

from aip.cli.framework.session import Session
from aip.cli.init import MODELS
from aip.cli.main import aip
from aip.client import Platform
from aip.governance.policy import rollout
from aip.storage.settings import Home

pytestmark = pytest.mark.ray

AIP = [sys.executable, "-P", "-m", "aip.cli"]
AGENT = "terminal.support"
PATIENCE_S = 120.0
# The terminal becomes the process's own, so that Ctrl-C is a signal, which a test run in the background would ignore.
ON_TERMINAL = """
import fcntl, signal, termios
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
signal.signal(signal.SIGINT, signal.default_int_handler)
from aip.cli.main import main
main()
"""
MORE = '''
    @aip.capability
    async def note(self, ctx: aip.Context) -> str:
        """Remember the customer's table."""
        await ctx.memory().remember(text=f"table {await ctx.question('Which table?', int)}")
        return (await ctx.memory().recall(query="table"))[0]["text"]
'''


def answer(request: dict[str, Any]) -> Say | Stall:
    last, prompts = request["messages"][-1], [one for one in request["messages"] if one["role"] == "user"]
    if last["role"] == "tool":
        return Say(f"Result: {last['content']}")
    match last["content"].split():
        case ["refund" | "order" as tool, order]:
            return Say(calls=((tool, {"order_id": order}),))
        case ["note"]:
            return Say(calls=(("note", {}),))
        case ["stall"]:
            return Stall("Thinking hard")
    return Say(f"Turn {len(prompts)} \x1b]0; title\x07 [red]done")


@pytest.fixture(scope="module", autouse=True)
def service(running: Platform, home: Home, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    folder = tmp_path_factory.mktemp("chat") / "terminal"
    CommandLine(home)("init", folder, "--template", "assistant", "--model", MODELS[0])
    plan, code = folder / "plan.yaml", folder / "agents.py"
    with scripted(answer) as model:
        local = f"{{base_url: '{model.url}', model: small, prices: {{input: 100, output: 100}}, max_output_tokens: 99}}"
        plan.write_text(plan.read_text().replace(MODELS[0], local))
        code.write_text(code.read_text() + MORE)
        run = running.submit(plan, {})
        until(lambda: AGENT in [one["agent"] for one in running.chat.agents()])
        yield
        CommandLine(home)("cancel", run)


class Terminal:
    def __init__(self, master: int) -> None:
        self._master, self.screen, self._read_to = master, b"", 0

    def sees(self, words: str) -> None:
        ends = time.monotonic() + PATIENCE_S
        while (at := self.screen.find(words.encode(), self._read_to)) < 0:
            assert select.select([self._master], [], [], max(ends - time.monotonic(), 0))[0], self.screen
            try:
                self.screen += os.read(self._master, 4096)
            except OSError:
                pytest.fail(f"it ended before {words!r}: {self.screen!r}")
        self._read_to = at + len(words.encode())

    def types(self, after: str, keys: str) -> None:
        self.sees(after)
        os.write(self._master, keys.encode())


@contextmanager
def terminal(home: Home, *words: str) -> Iterator[Terminal]:
    """A command on a terminal, which is closed at the end."""

    master, slave = pty.openpty()
    environment = {"AIP_CONTEXT": "local", **os.environ, "AIP_HOME": str(home.root), "TERM": "xterm"}
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), slave)
    process = subprocess.Popen(
        [sys.executable, "-P", "-c", ON_TERMINAL, *words], env=environment, start_new_session=True, **streams
    )
    os.close(slave)
    try:
        yield Terminal(master)
    finally:
        process.kill()
        process.wait()
        os.close(master)


def test_a_person_chats_approves_stops_and_comes_back(platform: Platform, home: Home) -> None:
    with terminal(home, "chat", AGENT) as one:
        one.types("you> ", "hello\n")
        one.sees("Turn 1 ␛]0; title␇ [red]done")
        one.sees("$0.0017, 17 tokens")
        one.types("you> ", "refund A17\n")
        one.sees('> refund {"order_id":"A17"}')
        one.types("approve? [y/n]: ", "n\n")
        one.types("reason, for the agent: ", "too late\n")
        one.sees("Result: ")
        one.sees("too late")
        one.types("you> ", "stall\n")
        one.types("Thinking", "\x03")
        one.sees("stopped")
        one.types("you> ", "refund B4\n")
        one.sees("approve? [y/n]: ")
        assert b"\x1b]" not in one.screen
    with terminal(home, "chat", "--continue") as two:
        two.sees("cancelled")
        two.types("approve? [y/n]: ", "e\n")
        two.types("NAME=VALUE …: ", "order=B5\n")
        two.sees("invalid")
        two.types("approve? [y/n]: ", "y\n")
        two.sees("Result: refunded a mug")
        two.types("you> ", "\x04")
        two.sees("aip chat --conversation c-")
    turns = CommandLine(home).json("conversations", "show", "last")["turns"]
    assert [turn["state"] for turn in turns] == ["done", "done", "cancelled", "done"]


@pytest.fixture(scope="module")
def url(home: Home) -> Iterator[str]:
    """The gateway of `aip console`, which needs no Ray Serve."""
    environment = {**os.environ, "AIP_HOME": str(home.root), "AIP_CONTEXT": "local"}
    command = [*AIP, "console", "--no-browser", "--port", "0"]
    serving = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)
    assert serving.stdout is not None
    yield serving.stdout.readline().partition("/console")[0]
    serving.terminate()
    serving.wait(PATIENCE_S)


Typed = Callable[..., Result]


@pytest.fixture
def end_user(url: str, home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], Typed]:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))

    def log_in(name: str) -> Typed:
        def typed(*words: str, input: str = "", code: int = 0) -> Result:
            done = CliRunner().invoke(aip, ["--context", name, *words], obj=Session(home=home), input=input)
            assert done.exit_code == code, done.output
            return done

        key = CommandLine(home)(
            "project", "key", "default", "--role", "user", "--for", f"user:{name}"
        ).strip()
        CommandLine(home)("login", url, "--key", key, "--name", name)
        CommandLine(home)("context", "use", "local")
        return typed

    return log_in


def test_an_end_user_chats_with_an_offered_agent_and_staff_approve(
    end_user: Callable[[str], Typed], platform: Platform, home: Home
) -> None:
    bob, eve, owner = end_user("bob"), end_user("eve"), CommandLine(home)
    assert json.loads(bob("chat", "-o", "json").stdout) == []
    bob("chat", AGENT, "hello", code=2)
    owner("project", "grant", "default", f"chat:{AGENT}")

    piped = bob("chat", AGENT, input="order A17\n\nhello\nrefund A17\ny\n", code=4)
    assert piped.stdout.splitlines() == ["Result: a lamp for 80 USD", "Turn 2 ␛]0; title␇ [red]done"]
    [held] = json.loads(bob("approve", "--all", "-o", "json").stdout)
    [listed] = json.loads(bob("conversations", "list", "-o", "json").stdout)
    bob("approve", held["id"], code=4)
    assert json.loads(eve("approve", "--all", "-o", "json").stdout) == []
    for words in (["chat", "--conversation"], ["conversations", "show"], ["conversations", "rm"]):
        eve(*words, listed["conversation"], code=2)
    bob("run", "list", code=4)

    owner("approve", held["id"])
    [turn] = json.loads(bob("chat", "--continue", AGENT, "-", "-o", "json", input="a\nb").stdout)["turns"]
    assert (turn["prompt"], turn["text"][:6], turn["usage"]["usd_micro"]) == ("a\nb", "Turn 4", 1_700)
    assert "Result: refunded a lamp" in bob("conversations", "show", "last").stdout
    bob("conversations", "rename", "last", "My lamp")
    assert "My lamp" in bob("conversations", "list").stdout

    owner("project", "grant", "default", f"chat:{AGENT}", "--take-back")
    bob("chat", "--continue", input="hello\n", code=2)
    bob("conversations", "delete", "last")
    assert json.loads(bob("conversations", "list", "-o", "json").stdout) == []


@contextmanager
def policy(home: Home, mode: str, folder: Path) -> Iterator[None]:
    """Under `strict`, the agent gets a role for its model and its memory, as it needs for an operator too."""
    if mode == "laptop":
        yield
        return
    config = json.loads((rollout.shipped() / "strict" / "config.json").read_text())
    config["roles"]["helper"] = [{"kinds": ["*"], "types": ["models.*", "memory"], "capabilities": ["*"]}]
    config["members"]["types"]["support"] = ["helper"]
    (folder / "config.json").write_text(json.dumps(config))
    rollout.activate(home, rollout.shipped(), folder / "config.json")
    try:
        yield
    finally:
        rollout.roll_back(home)


@pytest.mark.nightly
@pytest.mark.parametrize("mode", ["laptop", "strict"])
def test_the_agent_asks_an_end_user_and_uses_its_tools_model_and_memory(
    mode: str, end_user: Callable[[str], Typed], home: Home, tmp_path: Path
) -> None:
    end_user("cy")
    owner = CommandLine(home)
    owner("project", "grant", "default", f"chat:{AGENT}")
    with policy(home, mode, tmp_path), terminal(home, "--context", "cy", "chat", AGENT) as one:
        one.types("you> ", "note\n")
        one.sees("Which table?")
        one.types(": ", "12\n")
        one.sees("Result: table 12")
        if mode == "laptop":  # Strict allows no effect that is not listed.
            one.types("you> ", "refund A17\n")
            one.sees("waiting for role:operator")
            [held] = [row for row in owner.json("approve") if row["requested_by"] == "user:cy"]
            owner("approve", held["id"])
            one.sees("Result: refunded a lamp")
    owner("project", "grant", "default", f"chat:{AGENT}", "--take-back")
