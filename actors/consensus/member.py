"""A member of the Raft group as a Ray actor, and the transport that reaches it.

A member must work while the control node is lost, and before a restored platform starts. So it depends on no other process, not
even on its node agent. It reads no kill orders and writes no audit entries.

A member receives the platform's key in the same way as a node agent (`nodes/admission.py`). From this it derives a group key,
and keeps only the group key, in memory. Each request is authenticated with a MAC under the group key. Replaying a request is
harmless, since Raft and the table of replicated files tolerate duplicates.

A lock on the member's folder keeps a second process for the same member from starting.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import ray

from aip.compute.attestation.evidence import Evidence, ask_kernel
from aip.consensus.member import Member
from aip.consensus.member_store import BlobFolder, MemberStore
from aip.consensus.requests import NotNow, member_id, member_name
from aip.errors import AIPError, ErrorRecord, PlatformUnavailable, from_record, to_record
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.ports import CellLost, NotSent

from ..base.json_log import log_as_json
from ..base.process import Process
from ..clients.consensus import MemberClient
from ..ipc.link import Endpoint
from ..ipc.paths import NodePaths
from ..ipc.peers import NAMESPACE, Peers
from ..nodes.admission import JoiningNode, signed_data
from .folders import MemberFolders

# The first byte of a reply. Replies are bytes, because Ray passes bytes as they are and pickles everything else.
ANSWER, ERROR = b"\0", b"\1"
MAC_BYTES = 32


def group_key(platform_key: bytes, group: str) -> bytes:
    return hmac.digest(platform_key, f"aip consensus\x01{group}".encode(), "sha256")


def _mac(key: bytes, member: str, payload: bytes) -> bytes:
    return hmac.digest(key, member.encode() + b"\0" + payload, "sha256")


class MemberProcess(Process):
    role = "member"

    def __init__(
        self, site: NodePaths, name: str, generation: int, folders: MemberFolders, group: str
    ) -> None:
        super().__init__(site, name, generation)
        self._folder = folders.path(group, member_id(name))
        self._group = group
        self._joining = JoiningNode()
        self._key = b""

    async def introduce(self) -> bytes:
        return self._joining.public

    async def attest(self, challenge: bytes) -> Evidence:
        return await asyncio.to_thread(ask_kernel, signed_data(challenge, self._joining.public))

    async def admit(self, box: bytes) -> None:
        """Receive the platform's key. Later calls are ignored."""
        self._key = self._key or group_key(self._joining.opened(box), self._group)

    async def open(self) -> dict[str, Any]:
        if not self._opened:
            if not self._key or not self._folder.is_dir():
                raise PlatformUnavailable(
                    f"{self.name} has not received its key, or {self._folder} is missing"
                )
            log_as_json(self)
            store = MemberStore(
                DiskStorage(self._folder / "journal", repr(self)), BlobFolder(self._folder / "blobs")
            )
            if member_name(store.id) != self.name:
                raise PlatformUnavailable(
                    f"{self._folder} belongs to another member, {member_name(store.id)}"
                )
            # Use two threads, so that syncing the Raft log need not wait for a snapshot to be written.
            threads, transport = ThreadPoolExecutor(2), MemberTransport(self._key)
            self._member = Member(store, transport, self.rng, threads, stopwatch=time.perf_counter)
            self.task(self._run())
            self._opened = True
            if self.site.is_control:
                self.endpoint = Endpoint(MemberClient.exchange.by(self.exchange))
                await self.endpoint.open(Peers(Path(self.site.sockets)).socket(self.name))
        return {"pid": os.getpid(), "generation": self.generation, "node": self.site.node}

    async def _run(self) -> None:
        try:
            await self._member.run()
        except Exception:
            logging.getLogger(__name__).exception("%s cannot go on", self.name)
            os._exit(1)

    async def exchange(self, request: bytes) -> bytes:
        mac, payload = request[:MAC_BYTES], request[MAC_BYTES:]
        try:
            if not self._opened or not hmac.compare_digest(mac, _mac(self._key, self.name, payload)):
                raise NotNow(f"{self.name} has not started yet, or the request was signed with the wrong key")
            return ANSWER + await self._member.handle(payload)
        except AIPError as error:
            return ERROR + msgspec.msgpack.encode(to_record(error))

    async def leave(self) -> None:
        self._left.set()
        ray.actor.exit_actor()


class MemberTransport:
    """Sends requests to the members of the Raft group (implements `Transport`).

    Requests normally go through Ray. If `peers` is given, the member on the control node is reached through its socket instead.
    Ray's actor handles are cached, so that the group keeps working while Ray's head node is down.
    """

    def __init__(self, key: bytes, peers: Peers | None = None) -> None:
        self._key = key
        self._peers = peers
        self._handles: dict[str, Any] = {}

    async def __call__(self, member: int, payload: bytes) -> bytes:
        name = member_name(member)
        request = _mac(self._key, name, payload) + payload
        if (peers := self._peers) is not None and (peers.is_connected(name) or peers.socket(name).exists()):
            try:
                return _opened(await MemberClient(peers, name).exchange.once(request))
            except NotSent, CellLost:
                pass  # The member has exited or moved, or its file table is too large for a packet.
        if name in self._handles:
            with suppress(CellLost):  # The handle may be that of an earlier incarnation.
                return await self._through_ray(name, self._handles[name], request)
        try:
            handle = self._handles[name] = await asyncio.to_thread(ray.get_actor, name, NAMESPACE)
        except (ValueError, ray.exceptions.RayError) as error:
            raise NotSent(name) from error
        return await self._through_ray(name, handle, request)

    async def _through_ray(self, name: str, handle: Any, request: bytes) -> bytes:
        try:
            return _opened(await handle.exchange.remote(request))
        except ray.exceptions.RayError as error:
            self._handles.pop(name, None)
            raise CellLost(name) from error


def _opened(answer: bytes) -> bytes:
    if answer.startswith(ERROR):
        raise from_record(msgspec.msgpack.decode(answer[1:], type=ErrorRecord))
    return answer[1:]


async def running_members() -> list[int]:
    return sorted(filter(None, map(member_id, await asyncio.to_thread(ray.util.list_named_actors))))
