"""Messages on the real platform: what accepts, delivers and handles them is killed meanwhile."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest
from ray_kit import CommandLine, kill9, pids, until

from aip.actors.launch.ray_head import free_port
from aip.actors.records.running import sockets_of
from aip.actors.serving import deployment as serving
from aip.cli.audit.log import recorder
from aip.cli.framework.session import Session
from aip.client import Platform
from aip.client.interface import Place
from aip.client.remote import RemotePlatform
from aip.errors import NotFound
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.storage.settings import Home

pytestmark = pytest.mark.ray

LETTERS = """
import aip
import aip.errors

class Reader(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.read = ctx.restored or []

    @aip.capability
    async def read_letter(self, number: int, ctx: aip.Context) -> int:
        if number not in self.read:
            self.read.append(number)
            await ctx.checkpoint(self.read)
        return number

    @aip.capability
    async def letters(self) -> list[int]:
        return self.read

class Waiter(aip.Agent):
    @aip.capability
    async def serve(self, table: int, ctx: aip.Context) -> str:
        if table < 0:
            raise aip.errors.UsageError("there is no such table")
        return f"{await ctx.question('Which dish?')} for {table}"

class Writer(aip.Agent):
    @aip.capability
    async def write(self, count: int, ctx: aip.Context) -> list[str]:
        return [await ctx.send("reader/1", {"number": n}, "read_letter") for n in range(count)]
"""


@pytest.fixture
def remote(platform: Platform, home: Home) -> Iterator[RemotePlatform]:
    """The platform through a gateway with two replicas."""
    record, key = mint(DEFAULT, Role.OPERATOR, "user:ada", time.time())
    with ProjectStore(home).changed(recorder(Session(home=home))) as page:
        page.add_key(record)
    port = free_port()
    place = {"host": "127.0.0.1", "port": port}
    serving.up(home, serving.Deployment("aip.gateway.app:replica", (place,), replicas=2))
    with RemotePlatform(Place(f"http://127.0.0.1:{port}", key)) as found:
        yield found
    serving.down(home)


def a_replica(platform: Platform) -> int:
    """The process of a replica, which the name of its cell has."""
    socket = next(sockets_of(platform.record).glob("client-gateway-*.s"))
    return int(socket.name.split("-")[2])


@pytest.mark.slow
def test_no_message_is_lost_or_overtaken_when_broker_cell_or_replica_is_killed(
    platform: Platform, remote: RemotePlatform, home: Home, tmp_path, monkeypatch
) -> None:
    (tmp_path / "letters.py").write_text(LETTERS)
    monkeypatch.chdir(tmp_path)
    writer = platform.deploy(tmp_path, "letters:Writer/1")
    reader = platform.deploy(tmp_path, "letters:Reader/1")
    ids = platform.call(writer, "write", {"count": 20})
    for number in range(20, 60):
        match number:
            case 25 | 50:
                kill9(pids(platform)["broker"])
            case 32:
                cell = next(one["cell"] for one in platform.agents() if one["address"] == reader)
                kill9(pids(platform)[cell])
            case 40:
                kill9(a_replica(platform))
        ids.append(remote.send(reader, {"number": number}, "read_letter"))
    for client, first in ((remote, 60), (platform, 80)):
        letters = ({"number": number} for number in range(first, first + 20))
        given = [{"target": reader, "message": one, "capability": "read_letter"} for one in letters]
        *sent, refused = client.send_all([*given, {"target": "nobody/1", "message": "hello"}])
        assert isinstance(refused, NotFound)
        ids += sent
    until(lambda: all(platform.message(id)["state"] == "done" for id in ids))
    read = platform.call(reader, "letters")
    assert sorted(read) == list(range(100))
    assert [one for one in read if one < 20] == list(range(20))
    assert [one for one in read if 20 <= one < 80] == list(range(20, 80))
    assert [one for one in read if one >= 80] == list(range(80, 100))
    assert len(set(ids)) == 100
    assert len([one for one in platform.messages() if one["recipient"] == reader]) == 100
    shown = CommandLine(home).json("messages", "show", ids[0])
    assert (shown["answer"], shown["sender"].partition("@")[0]) == (0, "writer")


def test_a_question_is_answered_and_a_dead_letter_sent_again(
    platform: Platform, home, tmp_path, monkeypatch
) -> None:
    (tmp_path / "letters.py").write_text(LETTERS)
    monkeypatch.chdir(tmp_path)
    waiter, typed = platform.deploy(tmp_path, "letters:Waiter/1"), CommandLine(home)
    id = platform.send(waiter, {"table": 3})
    until(lambda: platform.message(id)["state"] == "asking")
    typed("messages", "answer", id, "soup")
    until(lambda: platform.message(id)["answer"] == "soup for 3")
    lost = platform.send(waiter, {"table": -1})
    until(lambda: platform.message(lost)["state"] == "failed")
    assert "no such table" in typed("messages", "show", lost)
    again = typed("messages", "retry", lost).strip()
    assert again != lost
    until(lambda: platform.message(again)["state"] == "failed")
