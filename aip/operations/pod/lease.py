"""Elects the head with a Kubernetes Lease, following the rules of client-go's leader election.

A Lease has expired once a reader has seen it unchanged for its duration on the reader's own clock, so the pods' clocks need not
agree. Time during which the API server was down does not count, because the holder could not renew the Lease either.

The holder publishes `Notes` in an annotation with each renewal. Pods exchange no other information outside Ray.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from datetime import UTC, datetime

import msgspec
from msgspec.structs import replace

from ...errors import PlatformUnavailable
from .api import LEASES, Api, Json

DURATION_S = 10
ANNOTATION = "aip.io/head"


class Notes(msgspec.Struct, frozen=True, omit_defaults=True):
    """The platform state that the head publishes. Other versions read it during a rollout, so fields may only be added."""

    group: str = ""  # The id of the replicas' Raft group, or "" until the group is created.
    writer: str = ""  # The pod that last wrote to the replicas as the head, or "" if that is uncertain.
    # The fields from here on are reset when the head stops holding the Lease.
    term: str = ""  # A random id, which is new each time the Lease is taken.
    # The head's IP address. It is set only after the head has written its Ray token to the Secret.
    ip: str = ""
    versions: dict[str, str] = {}
    is_serving: bool = False
    members: tuple[str, ...] = ()  # The nodes whose Raft members vote and have caught up.


class Lease:
    def __init__(self, api: Api, name: str, pod: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._api = api
        self._name = name
        self._pod = pod
        self._clock = clock
        self._stored: Json = {}
        self._unchanged_since_s: float | None = None
        self._own_term = ""
        # The id of the leadership term that this process first saw in the Lease.
        self._first_term: str | None = None
        # The notes last read or, while this pod holds the Lease, the notes to write next.
        self.notes = Notes()

    @property
    def holder(self) -> str:
        return str(self._spec.get("holderIdentity") or "")

    @property
    def is_held(self) -> bool:
        """Whether this process holds the Lease, according to its last read or write."""
        return bool(self._own_term) and self.notes.term == self._own_term

    @property
    def is_known(self) -> bool:
        """Whether the Lease has been read."""
        return self._first_term is not None

    @property
    def _spec(self) -> Json:
        return self._stored.get("spec") or {}

    async def keep(self, *, may_take: bool) -> None:
        """Renew the Lease, or read it and take it if it is free. Raises `PlatformUnavailable`."""
        try:
            if self.is_held and await self._write(self.notes, self._pod):
                return
            self._read(await self._api.get(LEASES, self._name))
            # If this pod still holds the Lease, the write failed only because another field had changed, or because the
            # response to an earlier write was lost. So write again.
            if self.is_held:
                await self._write(self.notes, self._pod)
            elif may_take and self._is_free():
                await self._take()
        except PlatformUnavailable:
            self._unchanged_since_s = None
            raise

    async def release(self) -> None:
        """Release the Lease, so that another pod can take over at once. If this raises, the Lease expires instead."""
        term, self._own_term = self._own_term, ""
        left = self.notes = Notes(self.notes.group, self.notes.writer)
        if term:
            self._unchanged_since_s = None
            self._stored = await self._api.get(LEASES, self._name)
            if _notes_of(self._stored).term == term:
                await self._write(left, "")

    def _read(self, stored: Json) -> None:
        if self._unchanged_since_s is None or stored.get("spec") != self._stored.get("spec"):
            self._unchanged_since_s = self._clock()
        self._stored, notes = stored, _notes_of(stored)
        if self._first_term is None:
            self._first_term = notes.term
        if self.is_held and (notes.term == self._own_term or not (notes.term or self.holder)):
            # This pod is the holder, so keep its own `notes` instead of the stored ones. Do so even if the Lease was deleted
            # and recreated empty. The next renewal then reclaims the Lease, unless another pod has taken it.
            return
        self.notes = notes

    def _is_free(self) -> bool:
        # The Lease is also free if this pod took it before restarting. The earlier process must have exited, since Kubernetes
        # runs only one container per pod name.
        if not self.holder or (self.holder == self._pod and self.notes.term == self._first_term):
            return True
        duration_s = self._spec.get("leaseDurationSeconds") or DURATION_S
        return self._unchanged_since_s is not None and self._clock() - self._unchanged_since_s > duration_s

    async def _take(self) -> None:
        self._own_term = os.urandom(8).hex()
        # `writer` names the pod whose local data is current. If that is another pod, clear the field. This pod is about to
        # restore from the replicas, and even a failed restore makes the other pod's data stale.
        notes = Notes(self.notes.group, self._pod if self.notes.writer == self._pod else "", self._own_term)
        transitions = self._spec.get("leaseTransitions", -1) + 1
        if await self._write(notes, self._pod, acquireTime=_now(), leaseTransitions=transitions):
            self.notes = notes

    async def _write(self, notes: Notes, holder: str, **more: object) -> bool:
        metadata = self._stored["metadata"]
        annotations = {**(metadata.get("annotations") or {}), ANNOTATION: msgspec.json.encode(notes).decode()}
        spec = {"holderIdentity": holder, "leaseDurationSeconds": DURATION_S, "renewTime": _now(), **more}
        changed = {"metadata": metadata | {"annotations": annotations}, "spec": self._spec | spec}
        stored = await self._api.replace(LEASES, self._stored | changed)
        self._stored = stored or self._stored
        return stored is not None

    def note(self, **changes: object) -> None:
        """Publish these changes with the next renewal, if this process still holds the Lease."""
        if self.is_held:
            self.notes = replace(self.notes, **changes)


def _notes_of(stored: Json) -> Notes:
    try:
        return msgspec.json.decode(
            (stored["metadata"].get("annotations") or {}).get(ANNOTATION, "{}"), type=Notes
        )
    # The annotation was edited by hand. Ignoring it is safe, since the next head then restores from the replicas.
    except msgspec.DecodeError:
        return Notes()


def _now() -> str:
    """Return the current time as a Kubernetes MicroTime, which must have six decimal places."""
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
