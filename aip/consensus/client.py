"""The client of a Raft group: finds the leader, retries requests until it answers, and fetches files in parts."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress

import msgspec

from ..errors import AIPError
from ..runtime.backoff import Backoff
from .file_table import File, FileTable, checksum_of
from .messages import NOBODY
from .requests import (
    ANSWER_WITHIN_S,
    PART_BYTES_MAX,
    PART_FILES_MAX,
    UNANSWERED,
    Fetch,
    MemberReport,
    NotNow,
    Read,
    ReportRequest,
    Request,
    Transport,
    encode,
)

BACKOFF = Backoff(initial_s=0.01, max_s=0.5)
# The pause between retries doubles once per this many rounds. A round tries every member once. The pause grows so slowly
# because an election takes only tens of milliseconds.
ROUNDS_PER_STEP = 8
# How long the client skips a member that did not respond. The others can elect a new leader sooner than that member restarts.
LEFT_OUT_S = 0.5
# The wait before files are fetched. Followers need up to two heartbeats to learn the commit index. After that, they too can
# serve the files.
LEARN_COMMIT_S = 0.5
READ_WITHIN_S = 30.0  # The timeout of large reads: the file table can have tens of megabytes.

Span = tuple[File, File]  # A file to fetch: (the prefix that is already stored locally, the complete file).


class NotFetched(AIPError):
    """No reachable member of the Raft group has an intact copy of a file."""

    code = "consensus.not_fetched"
    retryable = True
    default_hint = "start the nodes of the other members, and try again"


async def request_to(
    transport: Transport, member: int, request: Request, timeout_s: float = ANSWER_WITHIN_S
) -> bytes:
    """Send a request to a member once. Raises an error in `UNANSWERED`, or the member's typed error."""
    async with asyncio.timeout(timeout_s):
        return await transport(member, encode(request))


async def reports_of(transport: Transport, members: Iterable[int]) -> dict[int, MemberReport]:
    """Return the status reports of the members that respond, by member id."""

    async def report(member: int) -> MemberReport | None:
        try:
            return msgspec.msgpack.decode(
                await request_to(transport, member, ReportRequest()), type=MemberReport
            )
        except UNANSWERED:
            return None

    return {reply.id: reply for reply in await asyncio.gather(*map(report, members)) if reply is not None}


class GroupClient:
    """Sends requests to the leader of a Raft group. `members` returns the ids of the members that may be running."""

    def __init__(self, transport: Transport, members: Callable[[], Awaitable[Sequence[int]]]) -> None:
        self._transport = transport
        self._members = members
        self._leader = NOBODY

    async def request(self, request: Request, timeout_s: float = ANSWER_WITHIN_S) -> bytes:
        """Send an idempotent request to the leader and return its response. Retries for as long as there is no majority."""
        rounds = 0
        untried = [self._leader] if self._leader else []
        now = asyncio.get_running_loop().time
        silent: dict[int, float] = {}  # The time until which each unresponsive member is skipped.
        while True:
            while untried:
                member = untried.pop(0)
                try:
                    answer = await request_to(self._transport, member, request, timeout_s)
                except NotNow as refusal:
                    if (leader := refusal.details.get("leader")) in untried and leader not in silent:
                        untried.insert(0, untried.pop(untried.index(leader)))
                except UNANSWERED:
                    silent[member] = now() + LEFT_OUT_S
                else:
                    self._leader = member
                    return answer
            await asyncio.sleep(BACKOFF.plain_s(1 + rounds // ROUNDS_PER_STEP))
            rounds += 1
            untried = [peer for peer in await self._members() if silent.get(peer, 0.0) <= now()]
            untried.sort(key=silent.__contains__)

    async def read(self) -> tuple[int, FileTable]:
        """Return the file table, including everything committed before this call, and its log index."""
        return msgspec.msgpack.decode(await self.request(Read(), READ_WITHIN_S), type=tuple[int, FileTable])

    async def fetch(
        self,
        index: int,
        files: Iterable[File],
        write: Callable[[int, int, bytes], None],
        on_whole: Callable[[File], None] = lambda _: None,
    ) -> None:
        """Download `files` from the members. Raises `NotFetched`.

        `index` and `files` come from a call of `read`. The callbacks are those of the module's function `fetch`.
        """
        await asyncio.sleep(LEARN_COMMIT_S)
        members = sorted(await self._members(), key=lambda member: member != self._leader)
        await fetch(self._transport, members, index, [(File(), file) for file in files], write, on_whole)


async def fetch(
    transport: Transport,
    members: Iterable[int],
    index: int,
    spans: Iterable[Span],
    write: Callable[[int, int, bytes], None],
    on_whole: Callable[[File], None],
) -> None:
    """Download files from `members`, in their state at the log index `index`. Raises `NotFetched`.

    Each item of `spans` is (the prefix already stored locally, the complete file). Only the missing bytes are fetched. `write`
    is called with (blob number, offset, data), and `on_whole` with each completed file. If a file's checksum is wrong, the file
    is fetched again from the next member.
    """
    left = {whole.blob: (begun, whole) for begun, whole in spans if begun.size_bytes < whole.size_bytes}
    for member in members:
        checksums = {blob: begun.checksum for blob, (begun, _) in left.items()}
        with suppress(*UNANSWERED):
            for ranges in _parts(list(left.values())):
                answer = await request_to(transport, member, Fetch(index, ranges), READ_WITHIN_S)
                pieces = msgspec.msgpack.decode(answer, type=list[bytes])
                for (blob, offset, size_bytes), data in zip(ranges, pieces, strict=True):
                    write(blob, offset, data)
                    checksums[blob] = checksum_of(data, checksums[blob])
                    whole = left[blob][1]
                    if (offset + size_bytes, checksums[blob]) == (whole.size_bytes, whole.checksum):
                        del left[blob]
                        on_whole(whole)
    if left:
        raise NotFetched(f"no reachable member has an intact copy of {len(left)} of the files")


def _parts(spans: Iterable[Span]) -> Iterator[list[tuple[int, int, int]]]:
    """Yield the (blob number, offset, size) ranges to fetch, as one list per request. A large file takes several requests."""
    ranges: list[tuple[int, int, int]] = []
    room_bytes = PART_BYTES_MAX
    for begun, whole in spans:
        offset = begun.size_bytes
        while size_bytes := min(room_bytes, whole.size_bytes - offset):
            ranges.append((whole.blob, offset, size_bytes))
            offset, room_bytes = offset + size_bytes, room_bytes - size_bytes
            if not room_bytes or len(ranges) == PART_FILES_MAX:
                yield ranges
                ranges, room_bytes = [], PART_BYTES_MAX
    if ranges:
        yield ranges
