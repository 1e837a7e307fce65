"""The commit barrier: after a kill order was raised, no effect that missed it is committed.

An effect gateway reads the kill fence and commits in one step. It owns a page of one word, odd while it is inside that step and
even outside (the writer's half of a seqlock). The process that raises an order changes the fence first, unconditionally, and
then looks at each page:

    even              a step that begins from now on reads the new revision; none is under way
    odd               wait until the word changes, `WAIT_S_MAX` at most
    odd, and stays    a process that stopped inside its step (SIGSTOP, a stuck file system): it is named, and may commit once more

So raising an order never waits for a gateway. Where `wait_for_commits` returns no name, every commit that missed the order was
done before `wait_for_commits` returned. It costs the gateway two stores.

Memory order. The gateway stores its word and then reads the fence's; the raiser stores the fence's and then reads the
gateway's. On a machine that lets a load pass an earlier store (x86 does) both could miss each other for as long as a store
buffer drains, which is nanoseconds. The raiser therefore looks a second time after `DRAIN_S`, which is longer than that by a
factor of ten thousand.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from ...base.system import shared_words

SUFFIX = ".commits"
WAIT_S_MAX = 0.1  # A step is some system calls; what takes longer has stopped.
DRAIN_S = 0.001
_POLL_S = 0.0005


class CommitPage:
    """The page of one gateway, whose process is its only writer."""

    def __init__(self, folder: Path, name: str) -> None:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._words = shared_words(folder / f"{name}{SUFFIX}")
        # A predecessor may have died inside its step; it commits no more.
        self._words[0] += self._words[0] & 1

    def step(self) -> CommitPage:
        """A context manager around the one step. Not re-entrant: one event loop, no `await` inside."""
        return self

    def __enter__(self) -> None:
        self._words[0] += 1

    def __exit__(self, *_: object) -> None:
        self._words[0] += 1


def wait_for_commits(
    folder: Path,
    wait_s: float = WAIT_S_MAX,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> list[str]:
    """Call it after the fence was raised. Returns the gateways that were inside one step all this time."""
    # An empty file is of a gateway that has not opened, perhaps for lack of room.
    paths = [path for path in folder.glob(f"*{SUFFIX}") if path.stat().st_size]
    pages = {path.name.removesuffix(SUFFIX): shared_words(path) for path in paths}
    sleep(DRAIN_S)
    inside = {name: words[0] for name, words in pages.items() if words[0] & 1}
    deadline = clock() + wait_s
    while inside and clock() < deadline:
        inside = {name: word for name, word in inside.items() if pages[name][0] == word}
        if inside:
            sleep(_POLL_S)
    return sorted(inside)
