"""The platform as an issuer: cards and credentials of its agents, and the list of those that it revoked.

It works on files alone, like the kill switch's service, so no process lives for it:

    platform/issuer.pem    the key, whose public half is the platform's `did:key`. If nodes hold it, signing needs them
    state/credentials      the journal of issued and revoked credentials (`aip.identity.status.IssuedCredentials`)

Guarantees
  - Issuing and revoking are entries of the audit log first. A crash in between leaves an entry without its act.
  - A credential counts as revoked once `revoke` has returned, or a kill order of `revoke` or above on its agent is in force. It
    stays so after the order was lifted, as all that was issued before (semantics K10).
  - Agents' keys are derived when somebody asks for them, never in a cell.
"""

from __future__ import annotations

import json
import random
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from aip.base.ids import base_type, check_address, project_of, record_name
from aip.errors import NotFound
from aip.governance.kill import Fence
from aip.governance.kill.check import refusal
from aip.governance.kill.orders import LEVEL_RULES, KillOrders, Treatment
from aip.governance.projects import DEFAULT
from aip.identity import credential
from aip.identity.card import Card, card
from aip.identity.credential import Issuers, Kind
from aip.identity.did import agent_key, agent_name, did_of, keys_of
from aip.identity.proof import SigningKey
from aip.identity.reputation import FORM as REPUTATION_FORM
from aip.identity.reputation import Reputations, summary
from aip.identity.status import Issued, IssuedCredentials, entry, list_credential
from aip.runtime.envelope import Envelope
from aip.runtime.envelope import Kind as MessageKind
from aip.runtime.journal.disk import DiskStorage, JournalHeld
from aip.runtime.journal.log import Journal, journal_files, open_copy
from aip.runtime.journal.replicated import PATIENCE_S
from aip.runtime.journal.state_journal import SNAPSHOT_RECORDS, replay
from aip.storage import stores
from aip.storage.settings import Home

from ..ipc.platform_keys import agents_seed
from ..keys.issuing import is_spread, issuing_key
from ..records.deployed_types import TypeRecord, deployed_types
from ..records.name_resolution import resolve, unknown

LIST_S = 3_600.0  # A verifier may believe an old list so long at most.
VERSION_S = 300.0  # A status list that nodes sign is valid for this much less, at most.
LIST_PATH = "/v1/credentials/status"
HELD_S, HELD_EVERY_S = 10.0, 0.05  # Another command that issues takes milliseconds.

Json = dict[str, Any]


class Change(NamedTuple):
    """An audit entry, written before what it says is done."""

    kind: str
    subject: str
    detail: Json


Record = Callable[[Sequence[Change]], None]  # Returns when the entries are on the disk.


def issuer_of(home: Home, clock: Callable[[], float] = time.time) -> Issuer:
    """The issuer of a home, under the address of its gateway if one is open."""
    from . import deployment as gateway

    opened = gateway.read(home)
    return Issuer(home, opened.url if opened else "", clock)


class Issuer:
    def __init__(
        self,
        home: Home,
        url: str = "",
        clock: Callable[[], float] = time.time,
        rng: random.Random | None = None,
    ) -> None:
        """`url`: the gateway's, where others read the status list; "" without one."""
        self._home = home
        self._url = url
        self._clock = clock
        self._rng = rng or random.SystemRandom()
        self._folder = stores.CREDENTIALS.at(home)
        self._fence = Fence(stores.KILL.at(home))
        self._whole_key: SigningKey | None = None
        self._revoked: tuple[object, frozenset[int]] = (None, frozenset())

    @property
    def key(self) -> SigningKey:
        if is_spread(self._home):  # It may be spread or replaced while a gateway has this issuer.
            self._whole_key = None
            return issuing_key(self._home)
        self._whole_key = self._whole_key or issuing_key(self._home)
        return self._whole_key

    def public_time(self) -> float:
        """The time for documents that are signed whenever they are read. Nodes sign and log each version once."""
        now = self._clock()
        return now - now % VERSION_S if is_spread(self._home) else now

    @property
    def did(self) -> str:
        return did_of(self.key.public_key())

    @property
    def issuers(self) -> Issuers:
        """The platform itself, as a trusted issuer."""
        return {self.did: keys_of(self.did)}

    def key_of_agent(self, address: str) -> Ed25519PrivateKey:
        return agent_key(agents_seed(self._home), address)

    # Agents -----------------------------------------------------------------------------------------------------------

    def card(self, address: str) -> Json:
        """The signed card of an agent. Raises `NotFound`."""
        full, known = self._agent(address)
        shown = f"{base_type(full)}/{full.partition('/')[2]}"
        made: Card = card(
            did_of(self.key_of_agent(full).public_key()),
            shown,
            known.manifest,
            owner=self.did,
            version=full.partition("/")[0].partition("@")[2].rpartition(".")[2],
            project=project_of(full) or DEFAULT,
            url=self._url,
            credentials=self.valid(full),
        )
        return made.signed(self.key, self.public_time())

    def _agent(self, address: str) -> tuple[str, TypeRecord]:
        """The whole address of an agent, and its deployed type."""
        types = deployed_types(stores.REGISTRY.at(self._home))
        full = resolve(check_address(address), [{"type": name} for name in types])
        kind = full.partition("/")[0]
        if kind not in types:
            raise unknown(kind)
        return full, types[kind]

    def valid(self, address: str = "") -> Iterator[Json]:
        """The valid credentials of one agent, or of all. Those of a key that was replaced have no status list any more."""
        revoked, now, did = self.revoked(), self._clock(), self.did
        for one in self._issued():
            is_wanted = not address or agent_name(one.address) == agent_name(address)
            if is_wanted and one.until > now and one.place not in revoked:
                document = json.loads(one.document)
                if document["issuer"] == did:
                    yield document

    # Credentials ------------------------------------------------------------------------------------------------------

    def issue(
        self, address: str, kind: Kind, claims: Mapping[str, Any], life_s: float, record: Record
    ) -> Json:
        """Issue a credential about an agent. Raises `Killed` while its credentials are void."""
        full, known = self._agent(address)
        now, orders = self._clock(), self._fence.orders()
        if (order := orders.against(_about(full))) and LEVEL_RULES[order.level].credentials is Treatment.VOID:
            raise refusal(order)
        said: Json = {"agent": agent_name(full), **claims}
        if kind is Kind.CAPABILITY:
            said["capabilities"] = sorted(known.manifest["capabilities"])
        elif kind is Kind.REPUTATION:
            said["reputation"] = self._reputation(full, now)
        with self._journal() as (journal, state):
            place = state.new_place(self._rng, now)
            name = f"urn:uuid:{uuid.UUID(int=self._rng.getrandbits(128), version=4)}"
            made = credential.issue(
                self.key,
                kind,
                did_of(self.key_of_agent(full).public_key()),
                said,
                name=name,
                now=now,
                until=now + life_s,
                status=entry(self.list_url, place),
            )
            detail = {
                "credential": name,
                "type": kind.type,
                "claims": sorted(claims),
                "expires_at": now + life_s,
            }
            record([Change("credential.issued", full, detail)])
            issued = Issued(place, name, full, orders.epoch, now + life_s, json.dumps(made).encode())
            journal.append(*state.issued(issued))
        return made

    def _reputation(self, address: str, now: float) -> Json:
        """An agent's reputation with somebody who has no runs here. Raises `NotFound`."""
        records = Reputations()
        replay(open_copy(stores.REPUTATION.at(self._home), REPUTATION_FORM), records)
        marks = records.marks(record_name(address), now)
        if not marks:
            raise NotFound(
                f"nothing is known yet of the work of {agent_name(address)}", hint="see `aip reputation`"
            )
        found: Json = msgspec.to_builtins(summary(marks))
        return found

    def revoke(self, document: Mapping[str, Any], record: Record) -> None:
        """Revoke a credential of this platform. Idempotent. Raises `NotFound`."""
        name = document.get("id")
        with self._journal() as (journal, state):
            found = [one for one in state.by_place.values() if one.id == name]
            if not found:
                raise self._not_issued(name)
            if not found[0].revoked:
                record([Change("credential.revoked", found[0].address, {"credential": name})])
                journal.append(*state.revoked(found[0].place))

    def present(self, document: Mapping[str, Any], audience: str) -> Json:
        """A presentation of a credential by its subject, an agent of this platform. Raises `NotFound`."""
        subject = document.get("credentialSubject")
        subject = subject if isinstance(subject, dict) else {}
        issued = (one.address for one in self._issued() if one.id == document.get("id"))
        address = next(issued, subject.get("agent"))
        key = self.key_of_agent(address) if isinstance(address, str) else None
        if key is None or did_of(key.public_key()) != subject.get("id"):
            raise NotFound(
                f"the credential is about {str(subject.get('id'))[:100]}, which is no agent of this platform",
                hint="present it on the platform of its subject",
            )
        nonce = f"{self._rng.getrandbits(128):032x}"
        return credential.present([document], key, audience, nonce, self._clock())

    # The status list --------------------------------------------------------------------------------------------------

    @property
    def list_url(self) -> str:
        """The name of the list. Without a gateway nobody can fetch it, and it is passed on as a file."""
        return f"{self._url}{LIST_PATH}" if self._url else f"{self.did}#status"

    def status_list(self, url: str = "", life_s: float | None = LIST_S) -> Json:
        """The signed list, under the name that a credential has for it."""
        now = self.public_time()
        until = None if life_s is None else now + life_s
        return list_credential(url or self.list_url, self.revoked(), self.key, now, until)

    def status_list_of(self, document: Mapping[str, Any]) -> Json:
        """The list that a credential of this platform names, without an end, to be passed on as a file. Raises `NotFound`."""
        name, status = document.get("id"), document.get("credentialStatus")
        url = status.get("statusListCredential") if isinstance(status, dict) else None
        if not isinstance(url, str) or all(one.id != name for one in self._issued()):
            raise self._not_issued(name)
        return self.status_list(url, life_s=None)

    def _not_issued(self, name: object) -> NotFound:
        return NotFound(
            f"this platform has issued no credential {str(name)[:100]!r}", hint=f"it is {self.did}"
        )

    def revoked(self) -> frozenset[int]:
        """The places of revoked credentials. They are computed again after each change of the journal and of the kill orders."""
        seen = (
            [(path.name, _size_bytes(path)) for path in journal_files(self._folder)],
            self._fence.revision(),
        )
        if seen != self._revoked[0]:
            orders = self._fence.orders()
            places = (one.place for one in self._issued() if one.revoked or _is_void(one, orders))
            self._revoked = (seen, frozenset(places))
        return self._revoked[1]

    # Files ------------------------------------------------------------------------------------------------------------

    def _issued(self) -> Iterable[Issued]:
        state = IssuedCredentials()
        replay(open_copy(self._folder), state)
        return state.by_place.values()

    @contextmanager
    def _journal(self) -> Iterator[tuple[Journal, IssuedCredentials]]:
        """The journal, for this writer alone. What the block appends is on the disk when it ends."""
        deadline = time.monotonic() + HELD_S
        while True:
            try:
                journal = Journal(DiskStorage(self._folder, "an issuer of credentials"))
                break
            except JournalHeld:
                if time.monotonic() > deadline:
                    raise
                time.sleep(HELD_EVERY_S)
        try:
            state = IssuedCredentials()
            replay(journal, state)
            yield journal, state
            if journal.last_index - journal.snapshot_index >= SNAPSHOT_RECORDS:
                journal.snapshot(state.snapshot())
            journal.sync()
        finally:
            journal.close()
        if self._home.is_replicated:
            from ..clients.replicas import await_majority

            await_majority(self._home, PATIENCE_S)


def _size_bytes(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:  # A snapshot has replaced it.
        return 0


def _about(address: str) -> Envelope:
    """A message to an agent, for which kill orders are looked up."""
    return Envelope("", MessageKind.TELL, "", address, "", b"", tenant=project_of(address))


def _is_void(one: Issued, orders: KillOrders) -> bool:
    return one.epoch < orders.void_since(_about(one.address))
