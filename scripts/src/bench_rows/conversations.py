"""Many stored conversations: their memory and disk, and what a further turn costs.

The journals of broker and checkpoint shard run in one process, without sockets. It stores a turn with a tool call for each
conversation, ten for each person in a row. Another process starts on those folders, and adds turns to random conversations.
"""

from __future__ import annotations

import asyncio
import json
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from aip.messaging import Message, Messages, messages
from aip.messaging.chat_log import Chat, Output, Turn
from aip.messaging.turn_log import Event
from aip.runtime import codec
from aip.runtime.guard.conversations import conversation_key
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.records import Record
from aip.runtime.journal.state_journal import StateJournal
from aip.runtime.state import checkpoint, checkpoint_records

from .row import Row
from .sleepers import AT_ONCE, MEMORY_GOAL_MIB, most_mib

BENCH = "conversations"
COUNT, COUNT_LARGE, CONTINUED = 50_000, 1_000_000, 5_000
TEXT_BYTES = 200  # Of a prompt, a result and an answer.


def rows(count: int = COUNT) -> list[Row]:
    def apart(step: str) -> dict[str, float]:
        command = [sys.executable, "-m", "bench_rows.conversations", step, folder, str(count)]
        return dict(json.loads(subprocess.check_output(command, cwd=Path(__file__).resolve().parents[1])))

    with tempfile.TemporaryDirectory(prefix="aip-bench-") as folder:
        filled, continued = apart("fill"), apart("continue")
        disk_bytes = sum(path.stat().st_size for path in Path(folder).glob("*/*"))
    many = f"{count:,} conversations"
    return [
        Row(BENCH, f"most memory while {many} are stored", filled["mib"], "MiB", goal=MEMORY_GOAL_MIB),
        Row(
            BENCH,
            "most memory after a start, with further turns",
            continued["mib"],
            "MiB",
            goal=MEMORY_GOAL_MIB,
        ),
        Row(
            BENCH,
            "disk for a conversation, without its transcript",
            disk_bytes / count,
            "B",
            "its text",
            3 * TEXT_BYTES,
        ),
        Row(BENCH, "store a turn of a random one, processor time", continued["turn_s"] * 1e3, "ms"),
    ]


async def _step(step: str, folder: Path, count: int) -> dict[str, float]:
    held, shard, rng = Messages(), checkpoint.ShardState(), random.Random(step)
    journal = StateJournal(DiskStorage(folder / "broker", step), held, form=messages.FORM)
    agents = StateJournal(
        DiskStorage(folder / "shard", step), shard, form=checkpoint_records.FORM, snapshot_records=200_000
    )

    def write(*written: tuple[int, bytes]) -> None:
        journal.append(*written)
        for kind, payload in written:
            held.apply(Record(0, 0, kind, payload))

    def keep(record: checkpoint_records.Record | None) -> None:
        assert record is not None
        agents.append((1, checkpoint_records.encode_record(record)))
        shard.table.apply(record)

    numbers = range(count) if step == "fill" else rng.sample(range(count), min(CONTINUED, count))
    began = time.process_time()
    for done, number in enumerate(numbers):
        now, person, id, turn = (
            time.time(),
            f"user:{number // 10}",
            f"c-{number:018}",
            f"m-{rng.getrandbits(72):018x}",
        )
        sender, key = f"client/{person}", conversation_key(person, id)
        to, agent = f"desk.support@0123456789ab/{key}", f"support@0123456789ab/r-{0:018}.support:{key}"
        prompt, result, answer = (rng.randbytes(TEXT_BYTES // 2).hex() for _ in range(3))
        chat = held.chats.find(sender, id) or Chat(sender, id, "desk.support", to, prompt[:60], now, now)
        assert len(chat.turns) == (step != "fill")
        message = Message(turn, sender, to, "ask_stream", codec.encode({"prompt": prompt}), now, turn)
        write(*held.accept(message), *held.chats.send(chat, to, Turn(turn, prompt, now, key=turn)))
        write(held.begin(turn, now), *held.surplus())
        activated, record = shard.table.decide_activate(agent, "cell", 0, False)
        keep(record)
        events = (
            Event("tool_call", "{}", "c", "look"),
            Event("tool_result", result, "c", "look"),
            Event("text", answer),
        )
        write(
            held.chats.say(turn, Output(events, {}, codec.encode(answer))),
            held.done(turn, codec.encode(answer), now),
        )
        keep(shard.table.decide_release(agent, activated.incarnation))
        if done % AT_ONCE == 0:
            await journal.durable()
            await journal.keep_up()
    for one in (journal, agents):
        await one.close(snapshot=True)
    return {"turn_s": (time.process_time() - began) / len(numbers), "mib": most_mib()}


if __name__ == "__main__":
    print(json.dumps(asyncio.run(_step(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])))))
