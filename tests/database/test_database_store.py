"""Files in PostgreSQL: the replicator's target, the lease and the mirror, against a real server (C8, C9, C11)."""

import asyncio
import os
import random
import shutil
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from aip.actors.database.follower import drop_old_code
from aip.actors.database.loop_thread import cancelled
from aip.consensus import replicator, watcher
from aip.consensus.file_table import REMOVED, Batch, Write, checksum_of
from aip.consensus.postgres import chunks, database as connections, lease, mirror, target
from aip.consensus.postgres.database import Connection, Database, DatabaseUnavailable
from aip.consensus.postgres.lease import LeaseLost
from aip.consensus.postgres.mirror import Mirror, stored_paths
from aip.consensus.postgres.tables import open_tables
from aip.consensus.postgres.target import DatabaseTarget, WentBack
from aip.consensus.replicator import Replicator
from aip.consensus.watcher import HomeWatcher
from aip.errors import Corrupt, Unavailable, UsageError
from aip.storage.settings import DATABASE_RECORD, Home

LOGS = ["state/steps/segment-1.log", "runs/r-1/segment-1.log", "audit/audit.jsonl"]
WHOLE = ["secrets/BANK", "keys/audit.key", "platform/effects.key", "aip.yaml", "state/steps/snapshot-1.snap"]


class Lossy(Connection):
    """A connection that loses some statements, and the answers of others."""

    def __init__(self, database, rng):
        super().__init__(database)
        self.rng = rng

    async def execute(self, *arguments):
        luck = self.rng.random()
        rows = [] if luck < 0.1 else await super().execute(*arguments)
        if luck < 0.2:
            raise DatabaseUnavailable("lost")
        return rows


@pytest.fixture
async def connection(database):
    connection = Connection(database)
    await open_tables(connection, may_create=True)
    yield connection
    await connection.close()


async def no_orders(_):
    pass


def contents(root: Path):
    return {path: (root / path).read_bytes() for path in stored_paths(f"{root}/")}


def write(path: Path, data: bytes, mode="wb"):
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open(mode) as file:
        file.write(data)


def whole(path, data):
    return Write(path, 0, data, checksum_of(data))


async def held(connection, token="one", ended="", through=None):
    taken = await lease.take(connection, token, "a test", ended)
    _, files = await chunks.read_files(connection)
    return DatabaseTarget(through or connection, token, taken.visible, files, no_orders)


@asynccontextmanager
async def replicating(root, stored):
    write(root / DATABASE_RECORD, b"")
    source = HomeWatcher(root, marks=[DATABASE_RECORD], with_keys=True)
    sender = Replicator(source, None, stored, source.removal_pause_s)
    running = asyncio.create_task(sender.run())
    try:
        yield sender, running
    finally:
        await cancelled(running)
        source.close()


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(2, 40))]
)
async def test_mirrors_at_any_distance_become_equal_to_the_holders_folder(
    connection, tmp_path, monkeypatch, seed
):
    for module, name, value in [
        (target, "MERGED_CHUNKS", 4),
        (target, "REMOVALS_KEPT_S", 0.0),
        (connections, "AGAIN_S", 0.0),
        (replicator, "PART_BYTES_MAX", 300),
        (watcher, "WARY_PAUSE_S", 0.0),
        (mirror, "_PAGE", mirror._PAGE.replace(f"LIMIT {mirror.PAGE_CHUNKS_MAX}", "LIMIT 5")),
    ]:
        monkeypatch.setattr(module, name, value)
    rng, home = random.Random(seed), tmp_path / "holder"
    lossy = Lossy(connection.database, rng)
    folders = [tmp_path / name for name in "ab"]
    mirrors = [Mirror(connection, folder) for folder in folders]
    for term in range(3):
        stored = await held(connection, f"term {term}", f"term {term - 1}", lossy)
        async with replicating(home, stored) as (sender, _):
            for _ in range(60):
                for _ in range(rng.randint(1, 4)):
                    luck, data = rng.random(), rng.randbytes(rng.choice([0, 1, 50, 700]))
                    if luck < 0.7:
                        write(home / rng.choice(LOGS), data, "ab")
                    elif luck < 0.9:
                        write(home / rng.choice(WHOLE + LOGS), data)
                    else:
                        (home / rng.choice(WHOLE + LOGS)).unlink(missing_ok=True)
                await sender.flush()
                if rng.random() < 0.3:
                    await asyncio.gather(stored.tidy(removals_too=rng.random() < 0.3), return_exceptions=True)
                for folder, follower, share in zip(folders, mirrors, (0.7, 0.1), strict=True):
                    if rng.random() < 0.05:
                        write(folder / rng.choice(WHOLE + LOGS), b"a local change", "ab")
                        await follower.repair()
                    elif rng.random() < share:
                        await follower.follow()
                    else:
                        continue
                    assert contents(folder) == contents(home)
    await lossy.close()
    await Mirror(connection, tmp_path / "new").follow()
    assert contents(tmp_path / "new") == contents(home)
    assert not [*tmp_path.rglob("*.part")]


async def test_a_replaced_holder_stores_nothing_and_half_a_round_is_never_seen(connection, tmp_path):
    old = await held(connection)
    await old.request(Batch(0, 1, (whole("aip.yaml", b"one"),)))
    await old.request(Batch(0, 2, (whole("aip.yaml", b"half"),), is_last=False))
    await (follower := Mirror(connection, tmp_path)).follow()
    assert contents(tmp_path) == {"aip.yaml": b"one"}
    assert await lease.take(connection, "two", "a rival") is None

    await connection.execute("UPDATE {schema}.lease SET expires = now()")
    new = await held(connection, "two")
    for refused in old.request(Batch(0, 3, (whole("secrets/X", b"late"),))), lease.renew(connection, "one"):
        with pytest.raises(LeaseLost, match="taken over"):
            await refused
    await lease.release(connection, "one")
    await new.request(Batch(0, 1, (whole("gateway.yaml", b"two"),)))
    await follower.follow()
    assert contents(tmp_path) == {"aip.yaml": b"one", "gateway.yaml": b"two"}
    assert (await lease.read(connection)).state == lease.HELD


async def test_a_replaced_holder_stores_nothing_before_its_successor_has_stored_anything(
    connection, tmp_path
):
    old = await held(connection)
    await old.request(Batch(0, 1, (whole("aip.yaml", b"one"),)))
    await connection.execute("UPDATE {schema}.lease SET expires = now()")
    await lease.take(connection, "two", "a rival")
    with pytest.raises(LeaseLost, match="taken over"):
        await old.request(Batch(0, 2, (whole("aip.yaml", b"late"),)))
    await Mirror(connection, tmp_path).follow()
    assert contents(tmp_path) == {"aip.yaml": b"one"}


async def test_the_lease_names_a_frozen_holder_until_a_successor_has_committed_that(connection):
    """C9."""
    await lease.take(connection, "0", "frozen")
    for number in range(1, 6):  # Each successor dies before its first commit.
        await connection.execute("UPDATE {schema}.lease SET expires = now()")
        taken = await lease.take(connection, str(number), f"successor {number}")
    assert taken.unsettled == ["frozen", "successor 1", "successor 4"]
    await lease.settle(connection, "4")
    assert (await lease.take(connection, "6", "a neighbour", "5")).unsettled == taken.unsettled
    await lease.settle(connection, "6")
    await lease.release(connection, "6")
    assert (await lease.take(connection, "7", "after a clean stop")).unsettled == []


@pytest.mark.parametrize("sees_zeros", [False, True])
async def test_a_mirror_overwrites_an_erased_key(connection, tmp_path, sees_zeros):
    stored, follower, key = (
        await held(connection),
        Mirror(connection, tmp_path),
        f"keys/persons/{'a' * 64}.key",
    )
    await stored.request(Batch(0, 1, (whole(key, b"secret"),)))
    await follower.follow()
    with (tmp_path / key).open("rb") as blocks:
        for write in [whole(key, bytes(6))] * sees_zeros + [Write(key, REMOVED)]:
            await stored.request(Batch(0, 2, (write,)))
            await follower.follow()
        assert (blocks.read(), contents(tmp_path)) == (bytes(6), {})


@pytest.mark.parametrize("link", [os.symlink, os.link])
async def test_a_mirror_removes_a_link_without_overwriting_its_key(connection, tmp_path, link):
    write(own := tmp_path / "ada.key", b"secret")
    (folder := tmp_path / "cache" / "operators").mkdir(parents=True)
    link(own, folder / "ada.key")
    await Mirror(connection, folder.parent).follow()
    assert (own.read_bytes(), contents(folder.parent)) == (b"secret", {})


async def test_a_follower_deletes_code_that_neither_the_database_nor_its_workers_have(connection, tmp_path):
    stored, follower = await held(connection), Mirror(connection, tmp_path)
    deployed, removed, of_worker = (f"code/{digit * 64}/knowledge/staff.md" for digit in "abc")
    await stored.request(Batch(0, 1, tuple(whole(path, b"Ada") for path in (deployed, removed, of_worker))))
    await follower.follow()
    await stored.request(Batch(0, 2, (Write(removed, REMOVED), Write(of_worker, REMOVED))))
    await follower.follow()
    for path in deployed, removed:
        os.utime((tmp_path / path).parents[1], (1, 1))
    drop_old_code(Home(tmp_path), follower)
    assert {*contents(tmp_path)} == {deployed, of_worker}


async def test_a_holder_notices_that_the_database_has_lost_its_commits(connection):
    stored = await held(connection)
    await stored.request(Batch(0, 1, (whole("aip.yaml", b"one"),)))
    await connection.execute("DELETE FROM {schema}.chunks; UPDATE {schema}.lease SET stored = 0, visible = 0")
    with pytest.raises(WentBack):
        await stored.request(Batch(0, 2, (whole("aip.yaml", b"two"),)))


async def test_the_tables_have_no_plain_content_and_shrink_with_the_files(connection, tmp_path, monkeypatch):
    monkeypatch.setattr(target, "REMOVALS_KEPT_S", 0.0)
    stored, home = await held(connection), tmp_path / "holder"
    async with replicating(home, stored) as (sender, _):
        write(home / "secrets/BANK", b"sk_live_0123456789")
        for _ in range(2 * target.MERGED_CHUNKS + 1):
            write(home / LOGS[0], b"Ada lives in Elm Street\n", "ab")
            await sender.flush()
        await stored.tidy(removals_too=False)
        rows = await connection.execute("SELECT data FROM {schema}.chunks", {})
        assert len(rows) == 4
        assert not any(word in data for (data,) in rows for word in (b"Elm Street", b"sk_live"))

        (home / LOGS[0]).unlink()
        await sender.flush()
        await stored.tidy(removals_too=True)
        assert await connection.execute("SELECT path FROM {schema}.chunks") == [("secrets/BANK",)]

    await connection.execute("UPDATE {schema}.chunks SET path = 'secrets/OTHER'")
    with pytest.raises(Corrupt, match="changed, or moved"):
        await Mirror(connection, tmp_path / "new").follow()


async def test_removing_the_holders_folder_removes_nothing_from_the_database(connection, tmp_path):
    home = tmp_path / "holder"
    for number in range(600):
        write(home / f"runs/r-{number}/segment-1.log", b"a record")
    async with replicating(home, await held(connection)) as (sender, running):
        await sender.flush()
        for folder in sorted(home.iterdir(), reverse=True):  # The record goes last, after a stall.
            await asyncio.to_thread(shutil.rmtree, folder)
            await asyncio.sleep(0.3)
        with pytest.raises(Unavailable, match="moved or removed"):
            await running
    assert len((await chunks.read_files(connection))[1]) == 600


@pytest.mark.parametrize(
    ("url", "fault"),
    [
        ("mysql://ada:hunter2@host/shop", "not valid"),
        ("postgresql://ada:hunter2@host/shop?pool=5", "not valid"),
    ],
)
def test_a_wrong_url_is_refused_without_its_password(monkeypatch, url, fault):
    monkeypatch.setenv("AIP_DATABASE_KEY", "k" * 32)
    with pytest.raises(UsageError, match=fault) as raised:
        Database.find(url)
    assert "hunter2" not in f"{raised.value} {raised.value.hint} {raised.value.__context__}"
    found = Database.find("postgresql+asyncpg://ada:hunter2@host/shop?sslmode=verify-full")
    assert found.options["sslmode"] == "verify-full"
    assert "hunter2" not in f"{found} {found!r}"
