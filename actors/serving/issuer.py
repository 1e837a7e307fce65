"""Issues agent cards and verifiable credentials for the platform's agents, and publishes the list of revoked credentials.

The issuer keeps all its state in two files, so it needs no process of its own:

    file                   content
    platform/issuer.pem    The signing key. Its public half is the platform's `did:key`.
    state/credentials      The journal of issued and revoked credentials (`aip.identity.status.IssuedCredentials`).

The signing key may instead be split among nodes. Those nodes then produce each signature together.

Guarantees
  - The audit entry is written before a credential is issued or revoked. A crash may leave an entry without its change.
  - A credential counts as revoked once `revoke` has returned.
  - A kill order of level `revoke` or stricter revokes all earlier credentials of the agents that it covers. They stay revoked
    after the order is lifted (semantics K10).
  - An agent's key is derived when it is needed, and never inside a cell.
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

from aip.base.ids import base_type, check_address, escaped, project_of, record_name
from aip.base.system.private_file import unforwarded
from aip.errors import NotFound
from aip.governance.kill import Fence
from aip.governance.kill.check import refusal
from aip.governance.kill.orders import LEVEL_RULES, KillOrders, Treatment
from aip.governance.projects import DEFAULT
from aip.identity import credential
from aip.identity.card import Card, card
from aip.identity.did import agent_key, agent_name, did_of, keys_of
from aip.identity.proof import Json, SigningKey
from aip.identity.reputation import FORM as REPUTATION_FORM, Reputations, summary
from aip.identity.status import Issued, IssuedCredentials, entry, list_credential
from aip.runtime.envelope import Envelope, Kind as MessageKind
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

LIST_S = 3_600.0  # The longest time for which a verifier may trust a status list.
# The signing key may be split among nodes. Signed timestamps are then rounded down to a multiple of this many seconds. As a
# result, the signed list of revoked credentials expires up to this many seconds earlier.
VERSION_S = 300.0
LIST_PATH = "/v1/credentials/status"
# How long, and how often, to retry a journal that another command has locked.
HELD_S, HELD_EVERY_S = 10.0, 0.05


class Change(NamedTuple):
    """The audit entry for issuing or revoking a credential. It is written before that change is made."""

    kind: str
    subject: str
    detail: Json


Record = Callable[[Sequence[Change]], None]  # A function that writes audit entries durably.


def issuer_of(home: Home, clock: Callable[[], float] = time.time) -> Issuer:
    """Return the data directory's issuer, with the gateway's URL if a gateway is running."""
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
        """`url` is the gateway's URL, where others read the status list, or "" if there is no gateway."""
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
        if is_spread(self._home):  # Never cache a key that is secret-shared among nodes: it may change.
            self._whole_key = None
            return issuing_key(self._home)
        self._whole_key = self._whole_key or issuing_key(self._home)
        return self._whole_key

    def public_time(self) -> float:
        """Return the timestamp for documents that are signed on each read.

        If the signing key is split among nodes, the timestamp is rounded down. Repeated reads then give the same document,
        which the nodes sign and log only once.
        """
        now = self._clock()
        return now - now % VERSION_S if is_spread(self._home) else now

    @property
    def did(self) -> str:
        return did_of(self.key.public_key())

    @property
    def issuers(self) -> credential.Issuers:
        """The platform itself, as a trusted issuer."""
        return {self.did: keys_of(self.did)}

    def key_of_agent(self, address: str) -> Ed25519PrivateKey:
        return agent_key(agents_seed(self._home), address)

    # Agents -----------------------------------------------------------------------------------------------------------

    def card(self, address: str) -> Json:
        """Return an agent's signed card. Raises `NotFound`."""
        full, deployed = self._agent(address)
        name = f"{base_type(full)}/{full.partition('/')[2]}"
        unsigned: Card = card(
            did_of(self.key_of_agent(full).public_key()),
            name,
            deployed.manifest,
            owner=self.did,
            version=full.partition("/")[0].partition("@")[2].rpartition(".")[2],
            project=project_of(full) or DEFAULT,
            url=self._url,
            credentials=self.valid(full),
        )
        return unsigned.signed(self.key, self.public_time())

    def _agent(self, address: str) -> tuple[str, TypeRecord]:
        """Return an agent's fully qualified address and its deployed type."""
        types = deployed_types(stores.REGISTRY.at(self._home))
        full = resolve(check_address(escaped(address)), [{"type": name} for name in types])
        kind = full.partition("/")[0]
        if kind not in types:
            raise unknown(kind)
        return full, types[kind]

    def valid(self, address: str = "") -> Iterator[Json]:
        """Yield the valid credentials of one agent, or of all.

        Those signed with a replaced key have no status list, and are skipped.
        """
        revoked, now, did = self.revoked(), self._clock(), self.did
        for issued in self._issued():
            is_wanted = not address or agent_name(issued.address) == agent_name(escaped(address))
            if is_wanted and issued.until > now and issued.place not in revoked:
                document = json.loads(issued.document)
                if document["issuer"] == did:
                    yield document

    # Credentials ------------------------------------------------------------------------------------------------------

    def issue(
        self, address: str, kind: credential.Kind, claims: Mapping[str, Any], life_s: float, record: Record
    ) -> Json:
        """Issue a credential about an agent. `record` writes the audit entry.

        Raises `Killed` while a kill order revokes the agent's credentials.
        """
        full, deployed = self._agent(address)
        now, orders = self._clock(), self._fence.orders()
        if (order := orders.against(_about(full))) and LEVEL_RULES[order.level].credentials is Treatment.VOID:
            raise refusal(order)
        statements: Json = {"agent": agent_name(full), **claims}
        if kind is credential.Kind.CAPABILITY:
            statements["capabilities"] = sorted(deployed.manifest["capabilities"])
        elif kind is credential.Kind.REPUTATION:
            statements["reputation"] = self._reputation(full, now)
        with self._journal() as (journal, state):
            place = state.new_place(self._rng, now)
            name = f"urn:uuid:{uuid.UUID(int=self._rng.getrandbits(128), version=4)}"
            document = credential.issue(
                self.key,
                kind,
                did_of(self.key_of_agent(full).public_key()),
                statements,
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
            issued = Issued(place, name, full, orders.epoch, now + life_s, json.dumps(document).encode())
            journal.append(*state.issued(issued))
        return document

    def _reputation(self, address: str, now: float) -> Json:
        """Return an agent's reputation scores as an outsider sees them. Raises `NotFound` if the agent has no ratings."""
        records = Reputations()
        replay(open_copy(stores.REPUTATION.at(self._home), REPUTATION_FORM), records)
        marks = records.marks(record_name(address), now)
        if not marks:
            raise NotFound(
                f"no reputation to report: nothing is known yet of the work of {agent_name(escaped(address))}",
                hint="see `aip reputation`",
            )
        scores: Json = msgspec.to_builtins(summary(marks))
        return scores

    def revoke(self, document: Mapping[str, Any], record: Record) -> None:
        """Revoke a credential of this platform. Idempotent. Raises `NotFound`."""
        name = document.get("id")
        with self._journal() as (journal, state):
            matches = [issued for issued in state.by_place.values() if issued.id == name]
            if not matches:
                raise self._not_issued(name)
            if not matches[0].revoked:
                record([Change("credential.revoked", matches[0].address, {"credential": name})])
                journal.append(*state.revoked(matches[0].place))

    def present(self, document: Mapping[str, Any], audience: str) -> Json:
        """Return a presentation of a credential, signed by its subject, an agent of this platform. Raises `NotFound`."""
        subject = document.get("credentialSubject")
        subject = subject if isinstance(subject, dict) else {}
        issued = (entry.address for entry in self._issued() if entry.id == document.get("id"))
        address = next(issued, subject.get("agent"))
        key = self.key_of_agent(address) if isinstance(address, str) else None
        if key is None or did_of(key.public_key()) != subject.get("id"):
            raise NotFound(
                f"the credential is about {str(subject.get('id'))[:100]}, which is not an agent of this platform",
                hint="present it on the platform of its subject",
            )
        nonce = f"{self._rng.getrandbits(128):032x}"
        return credential.present([document], key, audience, nonce, self._clock())

    # The status list --------------------------------------------------------------------------------------------------

    @property
    def list_url(self) -> str:
        """The status list's URL. Without a gateway the list cannot be fetched, and is passed on as a file."""
        return f"{self._url}{LIST_PATH}" if self._url else f"{self.did}#status"

    def status_list(self, url: str = "", life_s: float | None = LIST_S) -> Json:
        """Return the signed status list. `url` is the name by which a credential refers to it."""
        now = self.public_time()
        until = None if life_s is None else now + life_s
        return list_credential(url or self.list_url, self.revoked(), self.key, now, until)

    def status_list_of(self, document: Mapping[str, Any]) -> Json:
        """Return the status list that a credential refers to, with no expiry, for passing on as a file. Raises `NotFound`."""
        name, status = document.get("id"), document.get("credentialStatus")
        url = status.get("statusListCredential") if isinstance(status, dict) else None
        if not isinstance(url, str) or all(issued.id != name for issued in self._issued()):
            raise self._not_issued(name)
        return self.status_list(url, life_s=None)

    def _not_issued(self, name: object) -> NotFound:
        return NotFound(
            f"this platform has issued no credential {str(name)[:100]!r}", hint=f"it is {self.did}"
        )

    def revoked(self) -> frozenset[int]:
        """Return the status list indexes of revoked credentials. The result is cached until the journal or kill orders change."""
        seen = (
            [(path.name, _size_bytes(path)) for path in journal_files(self._folder)],
            self._fence.revision(),
        )
        if seen != self._revoked[0]:
            orders = self._fence.orders()
            places = (issued.place for issued in self._issued() if issued.revoked or _is_void(issued, orders))
            self._revoked = (seen, frozenset(places))
        return self._revoked[1]

    # Files ------------------------------------------------------------------------------------------------------------

    def _issued(self) -> Iterable[Issued]:
        state = IssuedCredentials()
        replay(open_copy(self._folder), state)
        return state.by_place.values()

    @contextmanager
    def _journal(self) -> Iterator[tuple[Journal, IssuedCredentials]]:
        """Open the journal with an exclusive lock. Records appended in the block are on disk when it ends."""
        with unforwarded(self._folder, "issue or revoke credentials"):
            yield from self._open_journal()

    def _open_journal(self) -> Iterator[tuple[Journal, IssuedCredentials]]:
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
    except FileNotFoundError:  # Journal compaction has just removed the file.
        return 0


def _about(address: str) -> Envelope:
    """Return a dummy message to the agent, for looking up the kill orders that cover it."""
    return Envelope("", MessageKind.TELL, "", address, "", b"", tenant=project_of(address))


def _is_void(issued: Issued, orders: KillOrders) -> bool:
    return issued.epoch < orders.void_since(_about(issued.address))
