"""Homes that earlier commits left after `aip down`. Their keys were made for them alone.

`home.tar.xz`, of commit e701232, has a run that ended and one that waits at a gate, agents with checkpoints, artifacts, the
project acme with a key, a policy of its own, a schedule that is paused, kill orders (one stands, one was lifted) and an audit
log. `home.json` holds what that commit printed about it with `-o json`.

`home-3b230011.tar.xz` was written by `write_home.py`. It has every kind of journal, and the folders of its three replicas:

    runs        ended; waiting at a gate, for an answer, for a council; a service; a published plan, a schedule
    agents      checkpoints, effects that are done and in doubt, the conversation of an `LLMAgent`, one that A2A began
    messages    done, asking, waiting in a queue; a subscriber; an effect that is kept
    others      a memory, reputations, accounts with a sale, a council, an outside agent, credentials, a kill order

`home-3b230011.json` has its ids, and what that commit printed while its platform ran and afterwards.

`home-b1c29a8d.tar.xz` was written by `write_waiting_home.py`. Its work has paid the bank of `outside_world.py`, and waits:

    chat turns  of an `LLMAgent` and the three adapters, for the approval of a second refund
    purchases   as messages and as tasks: in a sleep, a question and an approval, behind effects, `gather` and a handled failure
    timers      a single and a repeating one

`home-b1c29a8d.json` has its ids, its approvals and the bank's ledger.

`home-84fc0344.tar.xz` was written by `write_office_home.py`, beside the same bank:

    a service   with a webhook that has had an event, a cron trigger, and Ada's login at an MCP server
    a chat      with a file, and turns that are rated good and bad
    work        as messages and as tasks, in a sleep, a question and an approval: amid a loop of keyless effects, behind effects
                that hold a time and a fresh id, explicit keys, a pydantic result, and a changed and checkpointed attribute
    a message   that sleeps with a file

`home-84fc0344.json` has its ids, its approvals, the ledger, the tokens of that login, and what that commit printed.

`home-c647e968.tar.xz` was written by `write_branch_home.py`, beside the same bank. Its broker has three partitions:

    chats       in each partition, one with a file in its workspace and one whose turn awaits an approval
    work        as messages and as tasks, in a sleep, an event wait and an approval: behind an effect, and amid a loop of equal
                effects without keys
    loops       a subscription after two of its four periods, and a retry loop that has charged and sleeps
    races       of event waits, in a loop and before a sleep; in two of them the cancelled wait has claimed an event
    doubts      two effects in doubt, of which the bank has received one
    a rule      whose sum stands at 300 of 500 dollars

`home-c647e968.json` has its ids, its approvals and doubts, the ledger, and what that commit printed.
"""

from __future__ import annotations

import json
import os
import tarfile
import time
from pathlib import Path
from typing import Any

import pytest

HERE = Path(__file__).parent
ENDED = "r-01mabycr9a5bzg7sse"
WAITS = "r-01mabydhbwsz2dv6qz"
CLOCK = HERE.parents[1] / "scripts" / "cluster" / "clock"
EFFECTS = """\
connectors:
  post: {connector: webhook, url: "URL", secret: "secret:POST_KEY", private: [127.0.0.1/32], keep: 7d}
"""


def unpack(folder: Path, name: str = "home.tar.xz") -> Path:
    with tarfile.open(HERE / name) as packed:
        packed.extractall(
            folder, filter="tar"
        )  # With the permissions that it had: keys are their owner's alone.
    return folder


def record_of(commit: str) -> Any:
    return json.loads((HERE / f"home-{commit}.json").read_text(encoding="utf-8"))


def unpack_at_its_time(commit: str, folder: Path, monkeypatch: pytest.MonkeyPatch, later_s: int = 60) -> Path:
    """The home of a commit. Messages and keys expire within days, so this process and its children go back to its day."""
    ahead_s = round(record_of(commit)["written_at_s"] + later_s - time.time())
    (folder / "clock").write_text(str(ahead_s))
    monkeypatch.setenv("LOGNAME", "ada")  # Its owner.
    monkeypatch.setenv("LAB_CLOCK", str(folder / "clock"))
    monkeypatch.setenv("PYTHONPATH", str(CLOCK), prepend=os.pathsep)
    monkeypatch.syspath_prepend(CLOCK)
    real_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() + ahead_s * 10**9)
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)
    return unpack(folder, f"home-{commit}.tar.xz") / "home"


def parsed(printed: str) -> Any:
    """What a command prints with `-o json`: one document, or one a line."""
    try:
        return json.loads(printed)
    except json.JSONDecodeError:
        return [json.loads(line) for line in printed.splitlines()]


def lost(then: Any, now: Any, place: str = "") -> list[str]:
    """Where `now` lacks a field of `then`, or has another value there; further fields are allowed."""
    if isinstance(then, dict) and isinstance(now, dict):
        return [
            problem
            for key, value in then.items()
            for problem in (lost(value, now[key], f"{place}.{key}") if key in now else [f"{place}.{key}"])
        ]
    if isinstance(then, list) and isinstance(now, list) and len(then) == len(now):
        return [
            problem
            for number, (one, other) in enumerate(zip(then, now, strict=True))
            for problem in lost(one, other, f"{place}[{number}]")
        ]
    return [] if then == now else [f"{place}: {then!r} became {now!r}"[:500]]
