"""What the homes of earlier commits hold is read, and printed with the same fields."""

import json
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from stored_home import HERE, WAITS, lost, parsed, record_of, unpack, unpack_at_its_time

from aip import Context, LLMAgent
from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.models.agent import ModelAgent
from aip.runtime import codec
from aip.runtime.journal.log import open_copy
from aip.runtime.state import checkpoint
from aip.runtime.state.checkpoint_records import FORM
from aip.testing import configured, platform

sys.path.insert(0, str(Path(__file__).parents[1] / "models"))
from scripted_server import Say, scripted

PRINTED: dict[str, tuple[int, Any]] = json.loads((HERE / "home.json").read_text(encoding="utf-8"))
PRINTED_AT_S = 1_797_844_900.0  # The access keys in that home expire 90 days after this time.

LATER = record_of("3b230011")


def printed(command: str, home: Path, now_s: float) -> Result:
    """Run a command at this time. The default clock of a session ignores a patch of `time.time`."""
    session = Session(clock=lambda: now_s)
    return CliRunner().invoke(aip, [*command.split(), "-o", "json"], env={"AIP_HOME": str(home)}, obj=session)


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack(tmp_path_factory.mktemp("home"))


@pytest.mark.parametrize("command", PRINTED)
def test_a_stored_home_prints_the_same_fields(command: str, home: Path) -> None:
    done = printed(command, home, PRINTED_AT_S)
    exit_code, then = PRINTED[command]
    assert done.exit_code == exit_code, done.output
    lines = isinstance(then, list) and not done.stdout.startswith("[")
    now = [json.loads(line) for line in done.stdout.splitlines()] if lines else json.loads(done.stdout)
    if command == "settings show":  # Later versions have more settings.
        then, now = ({row["setting"]: row for row in rows} for rows in (then, now))
        # This trigger could not fire then. It stays silent now that it can, unless aip.yaml asks for it.
        then["kill.triggers.lost_quorum.enabled"]["value"] = False
    assert lost(then, now) == []


def test_a_stored_run_tells_what_it_waits_for(home: Path) -> None:
    done = CliRunner().invoke(aip, ["run", "show", WAITS], env={"AIP_HOME": str(home)})
    assert f"aip approve {WAITS}/approve" in done.stdout


@pytest.fixture(scope="module")
def later_home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with pytest.MonkeyPatch.context() as patch:
        yield unpack_at_its_time("3b230011", tmp_path_factory.mktemp("home"), patch)


@pytest.mark.parametrize("command", LATER["stopped"])
def test_a_home_of_3b230011_prints_the_same_fields(command: str, later_home: Path) -> None:
    done = printed(command, later_home, time.time())
    assert done.exit_code == 0, done.output
    then, now = LATER["stopped"][command], parsed(done.stdout.replace(str(later_home), "/tmp/aip-home"))
    if command == "settings show":  # Later versions have more settings.
        then, now = ({row["setting"]: row for row in rows} for rows in (then, now))
    assert lost(then, now) == []


async def test_an_llm_agent_goes_on_with_a_conversation_of_3b230011(later_home: Path) -> None:
    """Its plan names an endpoint that is gone, so the stored checkpoint is handed to an agent of this process."""
    table = checkpoint.CheckpointTable()
    for record in open_copy(later_home / "state" / "checkpoint-0", FORM).replay():
        table.apply(checkpoint.decode_record(record.payload))
    address = next(
        row["agent"] for row in LATER["running"]["reputation list"] if row["agent"].endswith("/ada")
    )
    state = table.decide_activate(address, "cell", 2**40, True)[0].state
    assert state is not None

    class Assistant(LLMAgent):
        async def on_start(self, ctx: Context) -> None:
            ctx._turn.turn.restored = codec.decode(state)
            await super().on_start(ctx)

    assistant = configured(Assistant, "assistant", {"model": "small", "memory": {"turns_max": 5}})
    with scripted(Say("Gooseberries.")) as server:
        model = configured(ModelAgent, "models.small", {"base_url": server.url, "model": "small-1"})
        async with platform(assistant, model) as p:
            await p.call("assistant/ada", "ask", prompt="What do I like?")
    said = [message["content"] for message in server.requests[0]["messages"]]
    assert said[-3:] == ["I like gooseberries.", "Noted: gooseberries.", "What do I like?"]


@pytest.mark.parametrize("commit", ["b1c29a8d", "84fc0344", "c647e968"])
def test_a_home_with_waiting_work_prints_the_same_fields(
    commit: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = unpack_at_its_time(commit, tmp_path, monkeypatch)
    for command, then in record_of(commit)["stopped"].items():
        done = printed(command, home, time.time())
        assert done.exit_code == 0, done.output
        assert lost(then, parsed(done.stdout.replace(str(home), "/tmp/aip-home"))) == [], command
