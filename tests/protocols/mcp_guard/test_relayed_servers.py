"""Real servers behind the relay answer as they do bare, byte for byte; bad ones end in errors that say what happened."""

from __future__ import annotations

import os
import subprocess
import time
from pathlib import Path

import pytest
from forked import forked
from stdio_client import StdioClient, hostile, relayed

from aip.errors import NotFound
from aip.protocols.mcp.relay import Relay

MODERN = {
    "io.modelcontextprotocol/protocolVersion": "2026-07-28",
    "io.modelcontextprotocol/clientInfo": {"name": "stdio-client", "version": "1"},
    "io.modelcontextprotocol/clientCapabilities": {},
}


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    """A repository whose log is the same each time."""
    place = tmp_path / "repository"
    place.mkdir()
    (place / "a.txt").write_text("one\n")
    dated = {"GIT_AUTHOR_DATE": "2026-01-02T03:04:05Z", "GIT_COMMITTER_DATE": "2026-01-02T03:04:05Z"}
    for words in (["init", "-q", "-b", "main"], ["add", "."], ["commit", "-q", "-m", "Begin"]):
        author = ["-c", "user.name=Ada", "-c", "user.email=ada@example.org"]
        subprocess.run(["git", *author, *words], cwd=place, env={**os.environ, **dated}, check=True)
    (place / "a.txt").write_text("two\n")
    return place


def talk(client: StdioClient, calls: list[tuple[str, dict[str, object]]]) -> list[bytes]:
    """One recorded conversation: the handshake, lists, good and bad calls, a cancellation, a method that does not exist."""
    client.begin()
    client.request("ping")
    client.request("tools/list")
    for tool, arguments in calls:
        client.call(tool, **arguments)
    client.send({"method": "notifications/cancelled", "params": {"requestId": 99, "reason": "never asked"}})
    client.request("resources/list")
    client.request("prompts/get", {"name": "none"})
    client.request("nobody/knows", {"_meta": {"progressToken": 1}})
    client.request("tools/call", {"name": "no_such_tool"})
    client.request("tools/list", {"_meta": MODERN})
    client.request("tools/call", {"name": calls[0][0], "arguments": calls[0][1], "_meta": MODERN})
    client.end()
    return client.lines


@pytest.mark.usefixtures("fork_server")
def test_the_time_server_answers_as_it_does_bare() -> None:
    command = forked("-m", "mcp_server_time", "--local-timezone", "Europe/Zurich")
    noon = {"source_timezone": "Europe/Zurich", "time": "12:00", "target_timezone": "Asia/Tokyo"}
    calls = [("convert_time", {**noon, "time": "noon"}), ("convert_time", {})]
    with StdioClient(command) as bare, StdioClient(relayed(command)) as guarded:
        assert talk(guarded, calls) == talk(bare, calls)
        assert len(bare.lines) == 11


@pytest.mark.usefixtures("fork_server")
def test_the_git_server_answers_as_it_does_bare(repository: Path) -> None:
    command = forked("-m", "mcp_server_git")
    place = {"repo_path": str(repository)}
    calls = [
        ("git_log", place),
        ("git_diff_unstaged", place),
        ("git_show", {**place, "revision": "HEAD"}),
        ("git_status", {"repo_path": "/nowhere"}),
    ]
    with StdioClient(command) as bare, StdioClient(relayed(command)) as guarded:
        assert talk(guarded, calls) == talk(bare, calls)
        assert b"Begin" in bare.lines[3]


def test_progress_and_news_of_the_server_arrive_in_their_order() -> None:
    with StdioClient(relayed(hostile("progress"))) as client:
        client.begin()
        client.request("tools/call", {"name": "greet", "_meta": {"progressToken": 7}})
        kinds = [b"notifications/progress" in line for line in client.lines]
        assert kinds == [False, True, True, True, False]


# Refusals ---------------------------------------------------------------------------------------------------------------


def test_a_refusal_is_a_result_that_the_model_can_read() -> None:
    with StdioClient(relayed(hostile("none"), "deny")) as client:
        client.begin()
        assert "tools" in client.request("tools/list")["result"]
        refused = client.call("greet", name="Ada")["result"]
        assert refused["isError"]
        assert (
            refused["content"][0]["text"] == "not called: policy: greet is not for you\nWhat helps: ask Ada"
        )
        error = client.request("resources/read", {"uri": "file:///a"})["error"]
        assert error["data"] == {"code": "refused.denied", "hint": "ask Ada"}


def test_a_call_that_waits_for_the_platform_holds_up_nothing_and_can_be_cancelled() -> None:
    with StdioClient(relayed(hostile("none"), "wait")) as client:
        client.begin()
        client.send({"id": "first", "method": "tools/call", "params": {"name": "greet"}})
        assert "tools" in client.request("tools/list")["result"]
        client.send({"method": "notifications/cancelled", "params": {"requestId": "first"}})
        assert "tools" in client.request("tools/list")["result"]
        assert client.end()[0] == 0


def test_a_server_that_does_not_confirm_that_it_stopped_is_ended(tmp_path: Path) -> None:
    log = tmp_path / "cancelled"
    with StdioClient(relayed(hostile("never_answers", log), "kill")) as client:
        client.begin()
        assert client.text("greet").startswith("stopped: tools.hostile was killed by user:ada: enough")
        assert client.receive() is None
        code, said = client.end()
        assert code == 128 + 9
        assert "did not confirm that it stopped greet" in said
    assert log.read_text() == "2\n"


def test_internal_error_is_reported_to_the_client() -> None:
    with StdioClient(relayed(hostile("none"), "defect")) as client:
        client.begin()
        assert "a defect" in client.text("greet")


# Bad servers ------------------------------------------------------------------------------------------------------------


async def test_a_program_that_does_not_exist_is_named() -> None:
    with pytest.raises(NotFound, match="no program 'no-such-server'"):
        await Relay(["no-such-server"]).start()


def test_server_death_gives_an_error_answer_and_its_exit_code() -> None:
    with StdioClient(relayed(hostile("none"))) as client:
        client.begin()
        assert "the server ended with exit code 3" in client.text("die")
        assert client.receive() is None
        code, said = client.end()
        assert code == 3
        assert "out of luck" in said


def test_a_server_that_does_not_start_says_why() -> None:
    """A request that the relay reads only after the server's end gets no answer, so this server waits for it."""
    with StdioClient(relayed(hostile("dies_at_start", "when_asked"))) as client:
        assert "exit code 2" in client.request("tools/list")["error"]["message"]
        assert client.receive() is None
        code, said = client.end()
        assert code == 2
        assert "no licence key" in said


@pytest.mark.parametrize("vice", ["huge", "huge_id_last"])
def test_an_answer_that_is_too_large_fails_its_call_alone(vice: str) -> None:
    with StdioClient(relayed(hostile(vice))) as client:
        client.begin()
        assert "too large" in client.text("greet", name="huge")
        assert "tools" in client.request("tools/list")["result"]


@pytest.mark.parametrize("vice", ["noise", "glued", "marked", "coloured", "twins"])
def test_only_messages_reach_the_client_whatever_the_server_prints(vice: str) -> None:
    with StdioClient(relayed(hostile(vice))) as client:
        client.begin()
        assert client.text("greet") == "hello"


def test_a_server_has_the_folder_and_the_environment_of_its_client(tmp_path: Path) -> None:
    environment = {**os.environ, "TOKEN": "t0ps3cret"}
    with StdioClient(relayed(hostile("environment")), cwd=tmp_path, env=environment) as client:
        client.begin()
        assert '"TOKEN": "t0ps3cret"' in client.text("greet")
        assert f'"{tmp_path}"' in str(os.readlink(f"/proc/{client.process.pid}/cwd")).join('""')


# Ends -------------------------------------------------------------------------------------------------------------------


def is_running(pid: str) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@pytest.mark.parametrize("how", ["closed", "terminated"])
def test_a_server_that_does_not_want_to_end_ends_with_its_client(how: str) -> None:
    with StdioClient(relayed(hostile("stays"))) as client:
        client.begin()
        server = client.text("greet").split()
        assert all(map(is_running, server))
        if how == "terminated":
            client.process.terminate()
        assert client.end()[0] == 0
        assert not any(map(is_running, server))


def test_a_server_ends_if_the_guard_is_killed() -> None:
    with StdioClient(relayed(hostile("stays"))) as client:
        client.begin()
        server, grandchild = client.text("greet").split()
        client.process.kill()
        for _ in range(500):
            if not is_running(server):
                break
            time.sleep(0.02)
        assert not is_running(server)
        subprocess.run(["kill", "-9", grandchild], check=False)
