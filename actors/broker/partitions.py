"""Divides the chats among `limits.broker_partitions` broker processes (semantics Q22).

    partition        journal                        contents
    0, the first     state/broker/PROJECT           all messages except chat turns, plus the data of its share of the people
    1, 2, …          state/partitions/PROJECT/N     the conversations, turns and files of its share of the people

A person's partition is derived from their name. If a request reaches the wrong partition, that partition raises
`OtherPartition`. The client then resends the request to the right partition. So a client needs no settings, and cannot write to
the wrong journal.

    a request about            is answered by
    a person, or their work    that person's partition, which the client remembers
    a message, by its id       the partition that has the message, which partition 0 finds
    all messages               partition 0, which checks the caller, asks all others and merges their answers
    anything else              partition 0

While any partition is down, requests about all messages wait and then fail; they never get a partial answer. `rebalance.py`
moves conversations when the number of partitions has changed.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Mapping
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec

from aip.base.system.private_file import try_lock
from aip.messaging import listing, views
from aip.messaging.backlog import by_service
from aip.runtime.delivery.peer_identity import PEER
from aip.runtime.guard.waiting import WaitQuery, page
from aip.runtime.partitions import OtherPartition, partition_of, partition_of_digest, process_of

from ..base.process import Process, check_sender
from ..clients.backlog import BacklogClient
from ..clients.broker import BrokerClient
from ..clients.broker_partition import PartitionClient
from ..ipc.link import Handler
from ..ipc.request import Request
from ..records import in_use

LISTED_MAX = 1_000

Arguments = Mapping[str, Any]  # The arguments of a request.
Merge = Callable[[list[Any], Arguments], Any]


def _joined(parts: list[Any], arguments: Arguments) -> list[Any]:
    return list(chain(*parts))


def _sum(parts: list[Any], arguments: Arguments) -> int:
    return sum(parts)


def _newest(parts: list[Any], arguments: Arguments) -> list[Any]:
    return listing.page(chain(*parts), min(arguments.get("limit", LISTED_MAX), LISTED_MAX))


def _sent(parts: list[Any], arguments: Arguments) -> Arguments:
    rows = _joined([part["messages"] for part in parts], arguments)
    rows.sort(key=lambda row: (row["changed_at"], row["message"]), reverse=True)
    newest = rows[: min(arguments.get("limit", LISTED_MAX), LISTED_MAX)]
    has_more = len(rows) > len(newest) or any(part["more"] for part in parts)
    return {"messages": newest, "total": sum(part["total"] for part in parts), "more": has_more}


def _retried(parts: list[Any], arguments: Arguments) -> Arguments:
    counts = {name: sum(part[name] for part in parts) for name in ("retried", "woken", "left")}
    return counts | {"problem": next((part["problem"] for part in parts if part["problem"]), "")}


B = BrokerClient
# These requests go to the partition of the person whom they concern. Their handlers verify that with `Partitions.check`.
BY_PERSON: tuple[Request[..., Any], ...] = (
    *(B.chat_send, B.chat_effect, B.chat_leave, B.chat_turns, B.chat_events, B.chat_resume, B.chat_stop),
    *(B.chat_list, B.chat_show, B.chat_rename, B.chat_rate, B.chat_delete, B.chat_charge, B.chat_memories),
    *(B.upload, B.download, B.open_file, B.store_file, B.read_file, B.view_file),
    *(B.open_workspace, B.read_workspace, B.write_workspace),
)
BY_ID: tuple[Request[..., Any], ...] = (
    *(B.message, B.settled, B.watch, B.updates, B.cancel, B.retry, B.answer, B.decide, B.decided, B.approved),
    *(B.answer_of, B.origin, B.add_webhook, B.webhooks, B.remove_webhook, B.dismiss_failed, B.redo),
)
MERGED: Mapping[Request[..., Any], Merge] = {
    B.messages: _newest,
    B.sent: _sent,
    B.failures: lambda parts, _: views.merged_failures(chain(*parts)),
    BacklogClient.backlog: lambda parts, _: by_service(chain(*parts)),
    B.failure_page: lambda parts, arguments: page(msgspec.convert(arguments["query"], WaitQuery), (), *parts),
    B.work_spans: lambda parts, _: list(chain(*parts)),
    B.retry_failed: _retried,
    B.dismiss_failed: _sum,
    B.waiting: lambda parts, _: sorted(chain(*parts), key=lambda row: row["asked_at"]),
    B.waits: lambda parts, arguments: page(msgspec.convert(arguments["query"], WaitQuery), (), *parts),
    B.waiting_sums: lambda parts, _: list(chain(*parts)),
    B.equal_requests: _joined,
    B.end_hold: _joined,
    B.in_doubt: _joined,
    B.waiting_for_doubt: _joined,
    B.take_resolved: lambda *_: None,
    B.is_open: lambda parts, _: max(parts, key=(None, False, True).index),
    B.has_work_of: lambda parts, _: any(parts),
    B.withdraw_work_of: lambda *_: None,
    **dict.fromkeys(
        (B.end_work_of, B.unhandled_work_of),
        lambda parts, _: {id: state for part in parts for id, state in part.items()},
    ),
    B.erase_messages: _sum,
    B.erase_conversations: _sum,
    B.erase_ended: _sum,
    B.messages_naming: _joined,
    B.conversations_naming: _joined,
    B.chat_spoken: _joined,
    B.chat_people: lambda parts, _: sorted(chain(*parts)),
    B.in_use: lambda parts, _: in_use.merged(parts),
    B.idle_chats: lambda parts, arguments: list(chain(*parts))[: arguments.get("limit")],
    B.expire_chats: lambda parts, _: sorted(set(parts[0]).intersection(*parts)),
}
OF_FIRST: tuple[Request[..., Any], ...] = (
    *(
        B.send,
        B.exchange,
        B.take_over,
        B.has_key,
        B.kept,
        B.keep,
        B.take,
        B.settle,
        B.trigger,
        B.receive_event,
        B.stranded,
        B.end_stranded,
    ),
    *(B.subscribe, B.unsubscribe, B.subscriptions, B.claim_event, B.release_events, B.ready_events),
)


class Partitions:
    """One partition's clients for the other partitions.

    Partition 0 has a client for each of the `others`, and those have a client for partition 0 (`first`).
    """

    def __init__(self, broker: Process) -> None:
        self.count = broker.site.limits.broker_partitions
        self._clients = [PartitionClient(broker.peers, process_of(number)) for number in range(self.count)]
        self.own = [client.process for client in self._clients].index(broker.name)
        self.first = self._clients[0] if self.own else None
        self.others = [] if self.own else self._clients[1:]
        lock = Path(broker.site.sockets) / "suspects.lock"
        self.pool_lock = partial(_locked, lock) if self.count > 1 else None

    def holder_of(self, sender: str) -> PartitionClient | None:
        """Return the client for a person's partition, or None if that is this partition."""
        partition = partition_of(sender, self.count)
        return None if partition == self.own else self._clients[partition]

    def has_folder(self, name: str) -> bool:
        """Return whether the file folder with this name belongs to a person of this partition."""
        return partition_of_digest(name, self.count) == self.own

    def check(self, sender: str) -> None:
        """Raise `OtherPartition` if the person belongs to another partition."""
        if (partition := partition_of(sender, self.count)) != self.own:
            raise self._other(partition)

    def _other(self, partition: int) -> OtherPartition:
        return OtherPartition(
            f"{process_of(partition)} handles this request", partition=partition, count=self.count
        )

    def route(self, methods: dict[str, Handler], holds: Callable[[str], bool]) -> None:
        """Wrap the handlers in `methods`, so that requests reach the right partition.

        For a request about all messages, partition 0 merges the answers of all partitions. `holds(id)` tests whether this
        partition stores the message `id`.
        """
        for name, request in vars(PartitionClient).items():
            if isinstance(request, Request):
                methods[name] = partial(self._only_partitions, methods[name])
        if self.first:
            methods |= dict.fromkeys((req.name for req in OF_FIRST), self._refuse)
            methods |= {req.name: partial(self._answer_part, req, methods[req.name]) for req in MERGED}
        elif self.others:
            methods |= {req.name: partial(self._merge, req, methods[req.name]) for req in MERGED}
            methods |= {req.name: partial(self._find, holds, methods[req.name]) for req in BY_ID}

    async def _only_partitions(self, handler: Handler, payload: bytes) -> bytes:
        check_sender(*(client.process for client in self._clients))
        return await handler(payload)

    async def _refuse(self, payload: bytes) -> bytes:
        raise self._other(0)

    async def _answer_part(self, request: Request[..., Any], handler: Handler, payload: bytes) -> bytes:
        if request in BY_ID and _arguments_of(payload).get("id"):
            return await handler(payload)
        if (peer := PEER.get()) is None or peer.name != process_of(0):
            raise self._other(0)

        async def answer() -> bytes:
            PEER.set(None)  # Skip the caller check: the first partition has made it before forwarding.
            return await handler(payload)

        return await asyncio.create_task(answer(), context=contextvars.copy_context())

    async def _merge(self, request: Request[..., Any], handler: Handler, payload: bytes) -> bytes:
        local, arguments = await handler(payload), _arguments_of(payload)
        if request in BY_ID and arguments.get("id"):
            return local
        rest = await asyncio.gather(*(other.retrying(request, payload, None) for other in self.others))
        return msgspec.msgpack.encode(MERGED[request](list(map(request.result, (local, *rest))), arguments))

    async def _find(self, holds: Callable[[str], bool], handler: Handler, payload: bytes) -> bytes:
        if (id := _arguments_of(payload).get("id")) and not holds(id):
            lookups = {asyncio.ensure_future(other.holds(id)): at for at, other in enumerate(self.others, 1)}
            waiting = set(lookups)
            try:
                while waiting:  # A partition that is down must not delay the messages of other partitions.
                    done, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                    for holder in (task for task in done if not task.exception() and task.result()):
                        raise self._other(lookups[holder])
            finally:
                for pending in waiting:
                    pending.cancel()
            await asyncio.gather(*lookups)
        return await handler(payload)


def _locked(path: Path, pool: str) -> Callable[[], None] | None:
    """Try to take a pool's `PoolLock` (`poison_messages.py`), and return the function that releases it.

    A file lock suffices: all partitions are on one node, and the lock is released when its process exits.
    """
    file = path.with_stem(f"{path.stem}-{pool}").open("ab")
    if try_lock(file):
        return file.close
    file.close()
    return None


def _arguments_of(payload: bytes) -> Arguments:
    return msgspec.msgpack.decode(payload or b"\xc0") or {}
