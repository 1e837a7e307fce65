"""The kill switch follows aip.yaml: whoever stands there now is told, and as many must sign as it says now."""

from __future__ import annotations

import asyncio
import errno
import json
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from aip.actors.ipc.paths import NodePaths
from aip.actors.kill.process import KillSwitch
from aip.errors import PlatformUnavailable
from aip.governance.audit import Batch
from aip.governance.kill import operations, reset as operators, triggers
from aip.governance.kill.lease import Renewal
from aip.governance.kill.nodes import NodeReports
from aip.governance.kill.reset import ResetRefused, SignedReset
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.disk_space import Reserve

HOOK = "a shared secret of twenty-four bytes and more"


@pytest.fixture
async def switch(tmp_path: Path) -> AsyncIterator[KillSwitch]:
    with tempfile.TemporaryDirectory() as sockets:  # A socket's path must be short.
        site = NodePaths("p", str(tmp_path / "home"), sockets)
        site.home.make()
        site.health.mkdir(parents=True, exist_ok=True)
        one = KillSwitch(site, "kill", 1)
        await one.open()
        yield one
        tasks = list(one._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await one.endpoint.close()


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.01)


async def listener() -> tuple[asyncio.Server, list[str]]:
    """A webhook's receiver: of which targets it was told."""
    heard: list[str] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        size = int(head.partition("content-length:")[2].split()[0])
        heard.append(json.loads(await reader.readexactly(size))["subject"])
        writer.write(b"HTTP/1.1 204 x\r\nconnection: close\r\n\r\n")
        await writer.drain()
        writer.close()

    return await asyncio.start_server(serve, "127.0.0.1", 0), heard


async def test_receivers_and_required_signatures_follow_the_settings_file(
    switch: KillSwitch, monkeypatch: pytest.MonkeyPatch
) -> None:
    """K8."""
    monkeypatch.setenv("HOOK", HOOK)
    home = switch.site.home
    servers, heard = zip(*[await listener() for _ in range(2)], strict=True)

    def say(receiver: int, signers: int) -> None:
        url = f"http://127.0.0.1:{servers[receiver].sockets[0].getsockname()[1]}/"
        hook = {"webhook": {"url": url, "secret": "secret:HOOK"}}
        document = {"notify": {"receivers": {f"r{receiver}": hook}}, "kill": {"reset_signers": signers}}
        (home.root / "aip.yaml").write_text(json.dumps(document))

    def holds(receiver: int) -> bool:
        return list(switch._delivery._senders) == [f"r{receiver}"]

    say(0, signers=2)
    await until(lambda: holds(0))
    operations.raise_order(home, "greeter", "", "user:ada", time.time())
    await until(lambda: heard[0] == ["greeter"])

    operators.create_operator(home, "ada")
    reset = SignedReset(operations.reset_of(home, "greeter", "mended", time.time()))
    reset = reset.signed("ada", operators.operator_private_key(home, "ada"))
    with pytest.raises(ResetRefused, match="1 of 2 signatures"):
        operations.submit(home, reset, "user:ada", time.time())

    say(1, signers=1)
    await until(lambda: holds(1))
    operations.submit(home, reset, "user:ada", time.time())
    await until(lambda: heard[1] == ["greeter"])
    (home.root / "aip.yaml").write_text("notify: {receivers: [")
    await until(lambda: switch._receivers._is_refused)
    operations.raise_order(home, "asker", "", "user:ada", time.time())
    await until(lambda: heard[1] == ["greeter", "asker"])
    assert heard[0] == ["greeter"]
    for server in servers:
        server.close()


async def test_on_a_full_disk_an_order_notifies_at_once_and_is_audited_later(
    switch: KillSwitch, monkeypatch: pytest.MonkeyPatch
) -> None:
    """F3."""
    monkeypatch.setenv("HOOK", HOOK)
    home, (server, heard) = switch.site.home, await listener()
    hook = {"url": f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/", "secret": "secret:HOOK"}
    document = {"notify": {"receivers": {"pager": {"webhook": hook}}}}
    (home.root / "aip.yaml").write_text(json.dumps(document))
    await until(lambda: switch._delivery._senders)
    refused: list[Batch] = []
    entered: list[str] = []

    async def refuse(batch: Batch) -> None:
        refused.append(batch)
        raise PlatformUnavailable("the log has no room")

    async def enter(batch: Batch) -> None:
        entered.extend(note.subject for note in batch.notes if note.kind == "kill")

    def no_room(storage: DiskStorage, data: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    switch.feed._send = refuse
    with monkeypatch.context() as full:
        full.setattr(DiskStorage, "append", no_room)
        full.setattr(Reserve, "is_low", lambda _: True)
        operations.raise_order(home, "greeter", "", "user:ada", time.time())
        await until(lambda: heard and sum(batch.durable for batch in refused) > 2)
        switch._detectors._audit.feed(False, 0.0)  # The outage began long ago.
        await switch._feed(triggers.AuditAnswered(confirmed=False))
    switch.feed._send = enter
    await until(lambda: switch._progress.audited and not switch._unwritten)
    assert heard == entered == list(switch.fence.orders().standing) == ["greeter"]
    server.close()


async def test_a_node_that_leaves_during_lease_renewal_is_not_reported_missing(switch: KillSwitch) -> None:
    renewal, reports = Renewal("node-a", "its fence", 0, wait_s=0.0), NodeReports(switch.site.fence)
    await switch._lease(renewal)
    await asyncio.gather(switch._lease(renewal), switch._forget_node("node-a"))
    assert reports.nodes() == []
    await switch._lease(renewal)
    assert [node.name for node in reports.nodes()] == ["node-a"]
