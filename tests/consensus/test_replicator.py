"""Real files of a home, the kernel's events and the replicator, in front of one file table."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import time
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, strategies as st
from simulation.replica_group import MemoryBlobs

from aip.base.system.private_file import cut_file, write_private
from aip.consensus import replicator, watcher
from aip.consensus.client import GroupClient
from aip.consensus.file_table import Batch, Claim, FileTable, Superseded
from aip.consensus.file_treatment import Treatment, treatment_of
from aip.consensus.replicator import TAIL_BYTES, Replicator
from aip.consensus.requests import PART_BYTES_MAX, decode_request
from aip.consensus.settings import GroupRecord, HomeTokens, group_of, write_group
from aip.errors import NoMajority, Unavailable
from aip.runtime.journal import replicated as replicated_journal
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.replicated import Replicas, use_replicas, within_patience
from aip.runtime.journal.state_journal import StateJournal
from aip.storage.settings import Home

SEGMENT = "runs/r-1/journal/segment-00000000000000000001.log"
CODE = f"code/{'a' * 64}"


class Copy:
    """The table of a group, and each state in which a restore could have found it."""

    def __init__(self, root: Path) -> None:
        self.home = Home(root)
        self.home.make()
        write_group(self.home, GroupRecord("g", 3))
        self.table, self.blobs = FileTable(), MemoryBlobs({}, {})
        self.states: list[dict[str, bytes]] = []
        self.during_batches = []  # Each is called once, while a batch is under way.
        self.ahead_s = 0.0

    @property
    def files(self) -> dict[str, bytes]:
        return {
            path: self.blobs.read(file.blob, 0, file.size_bytes) for path, file in self.table.files.items()
        }

    async def _answer(self, member: int, payload: bytes) -> bytes:
        await asyncio.sleep(0)
        match request := decode_request(payload):
            case Claim():
                return msgspec.msgpack.encode(self.table.claim(request))
            case Batch():
                self.table.write(request, self.blobs.write)
                self.states.append(self.files)
                if self.during_batches:
                    self.during_batches.pop(0)()
                return b""
        return msgspec.msgpack.encode((0, self.table))

    @asynccontextmanager
    async def replicating(self):
        with closing(watcher.HomeWatcher(self.home.root, lambda: time.time() + self.ahead_s)) as self.watcher:
            group = GroupClient(self._answer, lambda: asyncio.sleep(0, [1]))
            self.replicator = Replicator(self.watcher, HomeTokens(self.home, group_of(self.home)), group)
            self._running = asyncio.ensure_future(self.replicator.run())
            use_replicas(Replicas(self.flush))
            try:
                await self.flush()
                yield self.replicator
            finally:
                use_replicas(None)
                self._running.cancel()

    async def flush(self) -> None:
        flushed = asyncio.ensure_future(self.replicator.flush())
        done, _ = await asyncio.wait([flushed, self._running], return_when=asyncio.FIRST_COMPLETED)
        flushed.cancel()
        done.pop().result()

    def append(self, path: str, data: bytes) -> None:
        (self.home.root / path).parent.mkdir(parents=True, exist_ok=True)
        with (self.home.root / path).open("ab") as file:
            file.write(data)

    def on_disk(self) -> dict[str, bytes]:
        root = self.home.root
        found = {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}
        del found["state/consensus.json"]
        return found


@pytest.fixture
def copy(tmp_path) -> Copy:
    return Copy(tmp_path / "home")


PATHS = st.sampled_from(
    [SEGMENT, "runs/r-1/view.json", "runs/r-2/log.jsonl", "audit/audit.jsonl", f"{CODE}/ü/a b.py"]
)
VERBS = st.sampled_from(
    ["append", "append", "replace", "cut", "remove", "rename", "rmtree", "move", "flush", "flush"]
)
STEPS = st.lists(st.tuples(VERBS, PATHS, PATHS, st.binary(max_size=4)), max_size=25)


def change(copy: Copy, verb: str, name: str, other: str, data: bytes) -> None:
    root = copy.home.root
    data += bytes(TAIL_BYTES)  # All files end alike.
    with suppress(OSError):
        match verb:
            case "append":
                copy.append(name, data)
            case "replace":
                write_private(root / name, data, replace=True, sync=False)
            case "cut":
                with (root / name).open("r+b") as file:
                    cut_file(file.fileno(), 0)
                    file.write(data)
            case "remove":
                (root / name).unlink()
            case "rename":
                (root / name).rename(root / other)
            case "rmtree":
                shutil.rmtree((root / name).parent)
            case "move":
                (root / name).parent.rename((root / other).parent)


@given(STEPS, STEPS)
def test_the_replicas_have_the_files_of_the_home_after_any_changes(tmp_path_factory, online, offline) -> None:
    async def check(copy: Copy) -> None:
        async with copy.replicating():
            for step in [*online, ("flush", "", "", b"")]:
                change(copy, *step)
                if step[0] == "flush":
                    await copy.flush()
                    assert copy.files == copy.on_disk()
        await asyncio.sleep(0.011)  # The kernel's times of files advance in ticks.
        for step in offline:
            change(copy, *step)
        async with copy.replicating():
            assert copy.files == copy.on_disk()

    asyncio.run(check(Copy(tmp_path_factory.mktemp("home"))))


async def test_a_file_that_was_cut_and_written_again_is_noticed_although_it_ends_alike(copy) -> None:
    change(copy, "append", SEGMENT, "", b"torn")
    async with copy.replicating():
        change(copy, "cut", SEGMENT, "", b"good")
        await copy.flush()
        assert copy.files[SEGMENT].startswith(b"good")


async def test_a_record_is_never_replicated_before_its_large_file(copy) -> None:
    large = os.urandom(3 * PART_BYTES_MAX)

    def store(name: str) -> None:
        copy.append(f"artifacts/objects/{name}", large)
        copy.append(SEGMENT, name.encode())

    async with copy.replicating():
        store("a")
        copy.during_batches.append(lambda: store("b"))
        await copy.flush()
    assert copy.files[SEGMENT] == b"ab"
    for files in copy.states:
        assert all(files[f"artifacts/objects/{name}"] == large for name in files.get(SEGMENT, b"").decode())


async def test_an_intent_is_never_replicated_before_the_steps_that_precede_it(copy, monkeypatch) -> None:
    steps, intents = (f"state/{name}/{Path(SEGMENT).name}" for name in ("steps", "checkpoint-0"))
    copy.append(steps, b"a")
    copy.append(intents, b"a")
    async with copy.replicating():
        later, opened = [steps, intents], copy.watcher.open

        def grow_and_open(path: str):
            while later:
                copy.append(later.pop(0), b"b")
            return opened(path)

        monkeypatch.setattr(copy.watcher, "open", grow_and_open)
        copy.append(intents, b"-")
        await copy.flush()
    assert {(files[intents], files[steps]) for files in copy.states} == {(b"a", b"a"), (b"a-b", b"ab")}


async def test_a_round_waits_for_further_removals_unless_only_a_temporary_file_has_gone(copy) -> None:
    note, draft, pauses = f"{CODE}/a.note", f"{CODE}/.a.note.5b5ee87e9249555c.part", []
    copy.append(draft, b"signed")
    async with copy.replicating() as replicator:
        replicator._removal_pause_s = lambda: pauses.append(1) or 0.0
        (copy.home.root / draft).rename(copy.home.root / note)
        await copy.flush()
        assert (copy.files, pauses) == ({note: b"signed"}, [])
        (copy.home.root / note).unlink()
        await copy.flush()
        assert pauses


async def test_writers_share_a_batch_which_has_only_their_new_bytes(copy) -> None:
    copy.append("audit/audit.jsonl", bytes(100_000))
    async with copy.replicating() as replicator:
        journal = StateJournal(DiskStorage(copy.home.state / "bank", "a test"))
        await copy.flush()
        batches, sent_bytes = replicator.batches, replicator.sent_bytes

        async def write() -> None:
            journal.append((1, bytes(100)))
            copy.append("audit/audit.jsonl", b"\n")
            await journal.durable()

        await asyncio.gather(*(write() for _ in range(200)))
        await copy.flush()
        assert (replicator.batches - batches, journal.syncs) == (1, 1)
        assert replicator.sent_bytes - sent_bytes < 200 * 130
        await journal.close()
    async with copy.replicating() as next_one:
        assert next_one.batches == 0


async def test_old_runs_need_no_inotify_watches_and_a_resumed_one_is_replicated(copy, monkeypatch) -> None:
    monkeypatch.setattr(watcher, "SCANS_PER_S", 0)
    for number in range(50):
        copy.append(f"runs/r-{number}/journal/notes", b"")
    async with copy.replicating():
        copy.ahead_s = 2 * watcher.REST_AFTER_S
        await copy.flush()
        assert copy.watcher.watches == 3
        journal = StateJournal(DiskStorage(copy.home.runs / "r-1" / "journal", "a test"))
        for word in (b"approved", b"ended"):
            journal.append((1, word))
            await journal.durable()
            assert copy.files[SEGMENT].endswith(word)
        await journal.close()
        copy.append("runs/r-7/view.json", b"without a journal")
        monkeypatch.setattr(watcher, "SCANS_PER_S", 50)
        copy.ahead_s += 1
        await copy.flush()
        assert "runs/r-7/view.json" in copy.files


async def test_changes_are_found_after_the_queue_of_the_kernel_has_overflowed(copy) -> None:
    events = int(Path("/proc/sys/fs/inotify/max_queued_events").read_text())
    copy.append(SEGMENT, b"")
    async with copy.replicating():
        for number in range(events + 1):
            os.utime(copy.home.root / (SEGMENT if number % 2 else "runs"))
        copy.append("aip.yaml", b"{}")
        await copy.flush()
        assert "aip.yaml" in copy.files


def test_the_limit_of_inotify_instances_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def used_up() -> None:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    monkeypatch.setattr(watcher, "INotify", used_up)
    with pytest.raises(Unavailable) as refused:
        watcher.HomeWatcher(tmp_path)
    assert "fs.inotify.max_user_instances" in refused.value.hint


async def test_a_home_that_is_removed_does_not_empty_its_replicas(copy) -> None:
    copy.append(SEGMENT, b"kept")
    async with copy.replicating():
        shutil.rmtree(copy.home.root)
        with pytest.raises(Unavailable, match="moved or removed"):
            await copy.flush()
    assert copy.files == {SEGMENT: b"kept"}


async def test_an_old_backup_of_a_home_cannot_overwrite_its_replicas(copy) -> None:
    async with copy.replicating():
        backup = group_of(copy.home)
    async with copy.replicating():
        write_group(copy.home, backup)
    with pytest.raises(Superseded):
        async with copy.replicating():
            pass


async def test_only_the_names_of_keys_and_secrets_leave_the_home(copy) -> None:
    private = [
        "secrets/TOKEN",
        "keys/audit.key",
        "keys/persons/ab.key",
        "platform/issuer.pem",
        "operators/ada.key",
    ]
    for path in [*private, "platform/token", "ray/token", "clusters/one/ca.key", "keys/witness-node-0.key"]:
        copy.append(path, b"private")
    async with copy.replicating():
        assert copy.files == dict.fromkeys(private, b"")


@pytest.mark.parametrize(
    "path",
    [
        f"{CODE}/poetry.lock",
        f"{CODE}/.config/lock",
        "memory/default/lock/segment-00000000000000000001.log",
        "memory/default/notes.tmp/",
        "memory/default/ada.key/snapshot-00000000000000000009.snap",
        "state/kill/orders.jsonl",
        "state/projects.json",
        "operators/ada.pub",
        "gateway.yaml",
    ],
)
def test_state_is_replicated_whatever_users_have_named_it(path) -> None:
    assert treatment_of(path) not in (Treatment.LOCAL, Treatment.PRIVATE)


async def test_a_request_ends_without_a_majority_and_its_work_goes_on_later(monkeypatch) -> None:
    monkeypatch.setattr(replicated_journal, "PATIENCE_S", 0.01)
    is_back, is_done = asyncio.Event(), asyncio.Event()
    replicas = Replicas(is_back.wait)

    async def handle(request: bytes) -> bytes:
        await replicas.majority()
        is_done.set()
        return request

    with pytest.raises(NoMajority):
        await within_patience(handle, b"")
    with pytest.raises(NoMajority):
        await asyncio.to_thread(replicas.majority_from_thread)
    assert await within_patience(lambda request: asyncio.sleep(0.03, request), b"slow") == b"slow"
    is_back.set()
    await is_done.wait()


async def test_a_home_with_too_many_files_is_replicated_again_once_some_are_gone(copy, monkeypatch):
    monkeypatch.setattr(replicator, "FILES_MAX", 3)
    for number in range(3):
        copy.append(f"runs/r-{number}/view.json", b"{}")
    async with copy.replicating():
        before = copy.files
        copy.append("runs/r-3/view.json", b"{}")
        with pytest.raises(Unavailable, match="limit of 3 files"):
            await copy.flush()
    assert copy.files == before
    shutil.rmtree(copy.home.root / "runs/r-0")
    async with copy.replicating():
        assert copy.files == copy.on_disk()
