"""Recorded steps of durable work, kept by the checkpoint shard (`shard/step_store.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import msgspec

from aip.errors import AIPError, ErrorRecord, from_record
from aip.runtime.batcher import Batcher
from aip.runtime.transcript import State, Work

from ..ipc.peers import Peers

_encode = msgspec.msgpack.Encoder().encode


class Open(msgspec.Struct, frozen=True, array_like=True, tag="o"):
    work: Work


class Append(msgspec.Struct, frozen=True, array_like=True, tag="a"):
    id: str
    attempt: int
    number: int
    entry: bytes
    state: State


class Read(msgspec.Struct, frozen=True, array_like=True, tag="r"):
    """Asks for the entries of an open work from this number on."""

    id: str
    attempt: int
    number: int


class Answer(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    attempt: int = 0
    count: int = 0
    entries: list[bytes] = []
    error: ErrorRecord | None = None


_answers = msgspec.msgpack.Decoder(list[Answer])


class ShardSteps:
    """`Steps` over the process of the checkpoint shard. The requests of a cell travel together, in their order."""

    def __init__(self, peers: Peers, shard: str) -> None:
        self._peers = peers
        self._shard = shard
        self._requests: Batcher[bytes, Answer] = Batcher(self._send)

    async def open(self, work: Work) -> tuple[int, Sequence[bytes]]:
        first = await self._requests.submit(_encode(Open(work)))
        entries = list(first.entries)
        while len(entries) < first.count:
            entries += (
                await self._requests.submit(_encode(Read(work.id, first.attempt, len(entries))))
            ).entries
        return first.attempt, entries

    def append(self, id: str, attempt: int, number: int, entry: bytes, state: State) -> asyncio.Future[Any]:
        return self._requests.submit(_encode(Append(id, attempt, number, entry, state)))

    async def _send(self, requests: list[bytes]) -> list[Answer | AIPError]:
        payload = _encode([msgspec.Raw(request) for request in requests])
        answers = _answers.decode(await self._peers.request_with_retry(self._shard, "steps", payload))
        return [from_record(answer.error) if answer.error else answer for answer in answers]
