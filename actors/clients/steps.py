"""Recorded steps of durable work, kept by the checkpoint shard (`shard/step_store.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import cached_property
from typing import Any

import msgspec

from aip.errors import AIPError, ErrorRecord, from_record
from aip.runtime.batcher import Batcher
from aip.runtime.transcripts.transcript import State, Work

from ..ipc.request import idempotent
from .shard import ShardClient

FIRST_BYTES_MAX = 32 * 2**10  # A larger entry travels once, on its own, instead of there and back.

_encode = msgspec.msgpack.Encoder().encode


class Open(msgspec.Struct, frozen=True, array_like=True, tag="o"):
    work: Work
    first: bytes = b""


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


Request = Open | Append | Read


class ShardSteps(ShardClient):
    """`Steps` over the process of the checkpoint shard. The requests of a cell travel together, in their order."""

    gather_s = 0.0  # Between messages; set by a busy cell on another node.

    @idempotent
    async def steps(self, requests: list[Request], /) -> list[Answer]:
        """Answer requests in their order, each on its own, as far as the answers fit."""

    async def open(self, work: Work, first: bytes = b"") -> tuple[int, Sequence[bytes]]:
        opened = await self._submit(Open(work, first if len(first) <= FIRST_BYTES_MAX else b""))
        entries = list(opened.entries)
        while len(entries) < opened.count:
            entries += (await self._submit(Read(work.id, opened.attempt, len(entries)))).entries
        return opened.attempt, entries

    def append(self, id: str, attempt: int, number: int, entry: bytes, state: State) -> asyncio.Future[Any]:
        return self._submit(Append(id, attempt, number, entry, state))

    def _submit(self, request: Request) -> asyncio.Future[Answer]:
        return self._requests.submit(msgspec.Raw(_encode(request)))  # Encoded now, for its size.

    @cached_property
    def _requests(self) -> Batcher[Any, Answer]:
        async def send(requests: list[Any]) -> list[Answer | AIPError]:
            return [from_record(one.error) if one.error else one for one in await self.steps(requests)]

        return Batcher(send, gather_s=lambda: self.gather_s)
