"""A step store on a real disk, with a clock that the test sets and without work in the background."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import msgspec

from aip.actors.clients.steps import ShardSteps
from aip.actors.ipc.request import handlers_of
from aip.actors.shard.step_store import SWEEP_AFTER_START_S, StepStore
from aip.orchestration.stored_runs import VIEW_FILE
from aip.orchestration.stored_runs.transcript_reader import TranscriptReader, Viewer
from aip.runtime import codec
from aip.runtime.transcripts.lifetime import LABEL
from aip.runtime.transcripts.transcript import Attempt, Outcome, State, Work, encode_entry, work_id
from aip.storage.settings import Home

T0 = 1_800_000_000.0
RUN, OTHER_RUN = "r-01jd8vz3e5m2k9q7xa", "r-01jd8vz3e5m2k9q7xb"


def work(name: str, *, keep: str = "", task: str = "", run: str = "", **fields: Any) -> Work:
    run = run or (RUN if task else "")
    labels = ({LABEL: keep} if keep else {}) | (
        {"task": task, "attempt": f"{run}/{task}/0/1.1"} if task else {}
    )
    given = {
        "agent": f"support@p/{run}.support.0" if run else "support@p/any",
        "person": "user:ada",
        **fields,
    }
    return Work(id=work_id(name), capability="ask", run=run, labels=labels, **given)


class Shard:
    def __init__(self, folder: Path) -> None:
        self.home, self.now = Home(folder), T0
        self.home.make()
        self.notes: list[str] = []
        self.requests = 0
        self.steps = ShardSteps(self)  # type: ignore[arg-type]
        self.start()

    def start(self) -> None:
        self.store = StepStore(
            self.home,
            "a test",
            lambda: self.now,
            lambda agent: None,
            lambda background: background.close(),
            lambda kind, *_: self.notes.append(kind),
        )

    def kill(self) -> None:
        if self.store._journal is not None:
            self.store._journal.journal.close()

    def restart(self) -> None:
        self.kill()
        self.start()

    async def request_with_retry(self, name: str, method: str, payload: bytes, timeout_s: float) -> bytes:
        self.requests += 1
        return await handlers_of(self.store)[method](payload)

    async def attempt(self, one: Work, said: str = "hello", state: State = "succeeded") -> list[bytes]:
        """Make an attempt with this prompt, and return the entries that it found."""
        attempt, found = await self.steps.open(one)
        begun = Attempt(self.now, one.agent, "m-1", arguments=codec.encode({"prompt": said}))
        await self.steps.append(one.id, attempt, len(found), encode_entry(begun), "running")
        if state != "running":
            await self.steps.append(
                one.id, attempt, len(found) + 1, encode_entry(Outcome(self.now, state)), state
            )
        return list(found)

    async def after(self, duration_s: float) -> None:
        """Do what the store does in the background, and again so much later."""
        await self.store.file()
        self.now += max(duration_s, SWEEP_AFTER_START_S)
        await self.store.file()
        await self.store.sweep()
        await self.store._compact_if_due()

    def run_is(self, state: str, run: str = RUN) -> None:
        (self.home.runs / run).mkdir(parents=True, exist_ok=True)
        view = {"state": state, "finished_at_s": None if state in ("held", "serving") else self.now}
        (self.home.runs / run / VIEW_FILE).unlink(missing_ok=True)
        (self.home.runs / run / VIEW_FILE).write_text(json.dumps(view))
        self.store._lasting.clear()  # Two writes may have the same time on the disk.

    def reader(self, viewer: Viewer | None = None) -> TranscriptReader:
        return TranscriptReader(self.home.state, viewer, self.now)

    def listed(self, viewer: Viewer | None = None, **filters: Any) -> list[str]:
        return [row["id"] for row in self.reader(viewer).transcripts(**filters)["transcripts"]]

    def files(self) -> list[Path]:
        return [path for path in self.store.files.folder.rglob("*") if path.is_file()]

    def on_disk(self, text: str) -> bool:
        return any(
            text.encode() in path.read_bytes() for path in self.home.state.rglob("*") if path.is_file()
        )


def entry(text: str) -> bytes:
    return msgspec.msgpack.encode(text)
