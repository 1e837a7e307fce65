"""Relays and verifies the messages between the holders of a key's shares. Faulty holders are skipped.

The coordinator has no share and stores nothing. `deal` distributes new shares and returns a key record. The caller must store
that record, and then send it to the holders with `find`. Only then do the new shares take effect. So any process may be killed
at any step, and the stored record stays valid.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import Protocol, TypeVar

from msgspec.structs import replace

from ...errors import AIPError, PlatformUnavailable
from ...governance.audit import signed_note
from ...governance.audit.merkle_tree import Tree, consistency_proof
from ...governance.audit.witness import Conflict, Inconsistent
from ...storage.crypto import sealed_box
from ..proof import Signable
from . import frost, requests
from .dealing import NO_SHARE, Fault, Faults, Participant, Terms, is_box_key, judge
from .groups import ED25519, Entropy
from .records import Committee, Identity, KeyRecord, SharedKey, Signed, decoded, digest_of, encode, name_of
from .requests import Entry, LogProof, Presence, Request
from .sharing import public_share

SESSION_BYTES = 16
REASON_CHARS_MAX = 300
# The maximum number of attempts to send a request with an audit log proof. The proof must start at the log size that the share
# holder last saw. A delayed earlier request can change that size, and the proof must then be rebuilt.
CONFLICTS_MAX = 4
DISPUTE = "has seen another history of the audit log"
WRONG_PART = Fault("signed with a share of another epoch or key, or with none")
_AFTER_DISPUTE = (
    "see `aip audit verify`; a data directory from a backup needs `aip keys recover --key issuing`"
)

T = TypeVar("T")
# Sends a request to a node. Raises an `AIPError` on failure, including a timeout.
Transport = Callable[[str, Request], Awaitable[bytes]]


class TooFewHolders(PlatformUnavailable):
    """Too few nodes that hold shares of a key took part, so the key was neither used nor changed."""

    code = "platform.unavailable.too_few_holders"
    default_hint = "bring their nodes back (`aip keys` lists them); if they are lost, use `aip keys recover`"


class Log(Protocol):
    @property
    def tree(self) -> Tree: ...

    async def prove(self, entry: Entry) -> LogProof:
        """Append an entry durably, and return the proof that a checkpoint includes it."""


class Coordinator:
    """Runs one key dealing (distributed key generation) or signature at a time. `report` is called for each fault of a holder."""

    def __init__(
        self,
        transport: Transport,
        entropy: Entropy,
        report: Callable[[bytes, Fault], None],
        log: Log | None = None,
    ) -> None:
        self._transport = transport
        self._entropy = entropy
        self._report = report
        self._log = log
        self._sizes: dict[bytes, int] = {}  # The size of the last checkpoint that each holder saw.
        self._own: Callable[[Request], Signed] | None = None
        # The coordinator's own identity, used when it splits a complete key into shares.
        self._identity = Identity(entropy(signed_note.KEY_BYTES))
        self._faults: Faults = {}  # The faults found in the current operation.
        self._stalling: set[bytes] = set()  # Holders that failed to complete a signature's second round.
        self.nodes: dict[bytes, str] = {}  # The node of each holder that answered the last `find`.
        self.absent: dict[str, str] = {}  # The error of each node that did not answer.
        self._presences: dict[bytes, Presence] = {}

    # Holders

    async def find(self, nodes: Sequence[str], records: Iterable[KeyRecord]) -> None:
        """Find the share holder on each node, and send it `records`, the current public records of the shared keys.

        Nodes that share a data directory count as one holder.
        """
        hello, absent = requests.Hello(self._entropy(SESSION_BYTES), tuple(records)), {}

        async def greet(node: str) -> Signed | None:
            try:
                return decoded(await self._transport(node, hello), Signed)
            except AIPError as error:
                absent[node] = error.message[:REASON_CHARS_MAX]
                return None

        answers = await asyncio.gather(*map(greet, nodes))
        self.nodes, self._presences, self.absent = {}, {}, absent
        for node, answer in zip(nodes, answers, strict=True):
            if answer is None or answer.author in self.nodes or not answer.holds("hello", hello.session):
                continue
            if (presence := decoded(answer.body, Presence)) is not None:
                self.nodes[answer.author], self._presences[answer.author] = node, presence

    def ready(self, committee: Committee) -> list[bytes]:
        """Return the committee's holders that are reachable, as of the last call of `find`, and still have their key share."""
        return [
            holder
            for holder in committee.holders
            if holder in self.nodes and committee.id in self._presences[holder].held
        ]

    def newest(self, record: KeyRecord) -> KeyRecord:
        """Return the newer version of `record` that the share holders report, or else `record` itself.

        `record` may be outdated after a restore from a backup. Up to `faulty_max` holders may lie, so more than that number
        must report the same newer version.
        """
        old = record.committee
        reports = [self._presences[holder].later for holder in old.holders if holder in self.nodes]
        for later in (item for report in reports for item in report if item.committee.id == old.id):
            if (
                later.committee.epoch > old.epoch
                and sum(later in report for report in reports) > old.faulty_max
            ):
                return later
        return record

    # Dealing

    async def spread(
        self, committee: Committee, secret: bytes, made_at_s: int, spares: Sequence[bytes] = ()
    ) -> KeyRecord:
        """Split a complete Ed25519 key into shares for a committee. Raises like `deal`."""
        participants: dict[bytes, Participant] = {}

        def own(request: Request) -> Signed:
            match request:
                case requests.DealShares(session, terms):
                    return participants[session].deal(terms, secret)
                case requests.CheckDeals(session, deals):
                    return participants[session].check(deals)
                case requests.AnswerComplaints(session, checks):
                    return participants[session].answer(checks)
                case _:
                    participants[request.session] = Participant(
                        self._identity, request.session, self._entropy
                    )
                    return participants[request.session].offer

        alone = replace(committee, epoch=0, holders=(self._identity.public,))
        self._own = own
        try:
            return await self.deal(committee, SharedKey(alone, (ED25519.public(secret),), made_at_s), spares)
        finally:
            self._own = None

    async def deal(
        self, committee: Committee, source: SharedKey | None, spares: Sequence[bytes] = ()
    ) -> KeyRecord:
        """Distribute key shares to the holders in `committee`, and return the key's record. Raises `TooFewHolders`.

        `source` is the key to share again; if it is None, a new key is created. Faulty holders are replaced from `spares`. If
        there are too few spares, a dishonest holder stays in the committee, provided that it confirmed its share.
        """
        self._faults, size = {}, len(committee.holders)
        while True:
            record = await self._deal_once(committee, source)
            holders = tuple(
                holder for holder in dict.fromkeys((*committee.holders, *spares)) if not self._is_out(holder)
            )
            if len(holders) >= size and holders[:size] != committee.holders:
                committee = replace(committee, holders=holders[:size])
            elif record is not None:
                return record
            else:
                need = (committee if source is None else source.committee).need
                raise self._too_few(
                    f"too few nodes to distribute the key's shares: this needs {need} nodes to send and all {size} to receive"
                )

    def _is_out(self, holder: bytes) -> bool:
        """Return whether a share holder showed a fault in the current operation, and so must be replaced.

        A holder that only lost its share is not replaced, since it can get a new share.
        """
        return holder in self._faults and self._faults[holder] is not NO_SHARE

    async def _deal_once(self, committee: Committee, source: SharedKey | None) -> KeyRecord | None:
        session, holders = self._entropy(SESSION_BYTES), set(committee.holders)
        everyone = dict.fromkeys((*committee.holders, *(source.committee.holders if source else ())))
        invited = [holder for holder in everyone if not self._is_out(holder)]
        offers = await self._step("offer", session, invited, requests.Offer(session))
        for holder in [sender for sender, offer in offers.items() if not is_box_key(offer.body)]:
            self._blame(holder, Fault("offered an invalid key"))
            del offers[holder]
        if not holders <= offers.keys():
            return None
        terms = Terms(committee, source, session, tuple(offers.values()))
        context = digest_of(terms)
        proof = await self._log.prove(requests.dealing_entry(terms)) if self._log else None
        deals = await self._step("deal", context, offers, requests.DealShares(session, terms, proof))
        checks = await self._step("check", context, deals, requests.CheckDeals(session, (*deals.values(),)))
        complaints = requests.AnswerComplaints(session, (*checks.values(),))
        answers = await self._step("answer", context, checks, complaints)
        # Use a thread, since this takes seconds with BLS.
        verdict = await asyncio.to_thread(judge, terms, deals.values(), checks.values(), answers.values())
        for holder, fault in verdict.faults.items():
            self._blame(holder, fault)
        if verdict.key is None or not holders <= answers.keys():
            return None
        last = requests.SumShares(session, (*answers.values(),))
        confirmed = await self._step("sum", digest_of(verdict.key), committee.holders, last)
        return KeyRecord(verdict.key, (*confirmed.values(),)) if holders == confirmed.keys() else None

    async def _step(
        self, step: str, context: bytes, holders: Collection[bytes], request: Request
    ) -> dict[bytes, Signed]:
        messages = {}
        for holder, message in (await self._ask_all(holders, request, Signed)).items():
            if message.author == holder and message.holds(step, context):
                messages[holder] = message
            else:
                self._blame(holder, Fault(f"sent a message that is not its `{step}` in this dealing"))
        return messages

    # Signing

    async def sign(self, key: SharedKey, document: Signable) -> bytes:
        """Record a document in the audit log, and return its signature by the shared `key`. Raises `TooFewHolders`."""
        assert self._log is not None
        proof = await self._log.prove(requests.signing_entry(document))
        return await self._sign(key, document, document.message, proof)

    async def cosign(self, key: SharedKey, proof: LogProof, at_s: int) -> bytes:
        """Have the holders of `key` cosign the audit log checkpoint in `proof`, at time `at_s`. Raises `TooFewHolders`."""
        return await self._sign(
            key, at_s, signed_note.cosigned(signed_note.parse(proof.note).text, at_s), proof
        )

    async def _sign(self, key: SharedKey, subject: Signable | int, message: bytes, proof: LogProof) -> bytes:
        committee, self._faults = key.committee, {}
        # Each failed attempt identifies a faulty holder, so one attempt per holder is enough.
        for _ in committee.holders:
            first = requests.Commit(
                self._entropy(SESSION_BYTES), committee.id, committee.epoch, subject, proof
            )
            signers = await self._commitments(committee, first)
            if len(signers) < committee.need:
                break
            commitments = {committee.index(holder): pair for holder, pair in signers.items()}
            parts = await self._ask_all(signers, requests.Sign(first.session, commitments), bytes)
            signing = frost.Signing(key.public, message, commitments)
            if len(parts) == len(signers) and all(map(ED25519.is_scalar, parts.values())):
                signature = signing.aggregate(parts.values())
                if frost.verifies(key.public, message, signature):
                    return signature
            for holder, part in parts.items():
                index = committee.index(holder)
                if not signing.is_part(index, public_share(ED25519, key.commitments, index), part):
                    self._blame(holder, WRONG_PART)
                    self._stalling.add(holder)
        raise self._too_few(
            f"too few key share holders took part: a signature takes {committee.need} of {len(committee.holders)} holders"
        )

    async def _commitments(self, committee: Committee, request: requests.Commit) -> dict[bytes, frost.Pair]:
        """Run FROST's round one with the holders that answer first, so that silent holders cause no delay.

        Holders that stalled an earlier signature are used last.
        """

        async def ask(holder: bytes) -> tuple[bytes, frost.Pair | None]:
            return holder, await self._ask(holder, request, tuple[bytes, bytes])

        tasks = [
            asyncio.ensure_future(ask(holder)) for holder in committee.holders if holder not in self._faults
        ]
        pairs = {}
        try:
            for answered in asyncio.as_completed(tasks):
                holder, pair = await answered
                if pair is not None and frost.is_commitment(pair):
                    pairs[holder] = pair
                elif pair is not None:
                    self._blame(holder, Fault("committed to a point outside the group"))
                if len(pairs.keys() - self._stalling) == committee.need:
                    break
        finally:
            for task in tasks:
                task.cancel()
        return dict(sorted(pairs.items(), key=lambda item: item[0] in self._stalling)[: committee.need])

    async def unseal(self, key: SharedKey) -> bytes:
        """Return the secret that is derived from a shared BLS key. Raises `TooFewHolders`.

        The secret is the key's signature over a fixed message, so it stays the same when the shares are refreshed.
        """
        from . import bls

        committee, self._faults, private = key.committee, {}, self._entropy(sealed_box.KEY_BYTES)
        request = requests.Unseal(b"", committee.id, committee.epoch, sealed_box.public_of(private))
        parts: dict[int, bytes] = {}
        left = list(committee.holders)
        while left:
            batch, left = left[: committee.need - len(parts)], left[committee.need - len(parts) :]
            for holder, box in (await self._ask_all(batch, request, bytes)).items():
                if (part := sealed_box.unseal(private, box)) is not None and bls.is_signature(part):
                    parts[committee.index(holder)] = part
                else:
                    self._blame(holder, Fault("answered with a point outside the group"))
            if len(parts) < committee.need:
                continue
            if bls.verifies(key.public, requests.UNSEALING, signature := bls.aggregate(parts)):
                return signature
            for index, part in list(parts.items()):
                if not bls.verifies(public_share(bls.G1, key.commitments, index), requests.UNSEALING, part):
                    self._blame(committee.holders[index - 1], WRONG_PART)
                    del parts[index]
        raise self._too_few(
            f"too few key share holders took part: decrypting the key takes {committee.need} of {len(committee.holders)} holders"
        )

    # Requests

    async def _ask_all(
        self, holders: Collection[bytes], request: Request, kind: type[T]
    ) -> Mapping[bytes, T]:
        answers = await asyncio.gather(*(self._ask(holder, request, kind) for holder in holders))
        return {holder: answer for holder, answer in zip(holders, answers, strict=True) if answer is not None}

    async def _ask(self, holder: bytes, request: Request, kind: type[T]) -> T | None:
        """Send a request to a holder and return its decoded response. On failure, record the fault and return None."""
        if isinstance(request, requests.Sign):
            # Mark the holder as stalling before sending, since the caller may cancel the wait.
            self._stalling.add(holder)
        try:
            answer = decoded(await self._send(holder, request), kind)
        except AIPError as error:
            reason = DISPUTE if isinstance(error, Inconsistent) else error.message[:REASON_CHARS_MAX]
            self._blame(holder, Fault(reason, is_lie=False))
            return None
        if answer is None:
            self._blame(holder, Fault("sent a malformed answer"))
        elif isinstance(request, requests.Sign):
            self._stalling.discard(holder)
        return answer

    async def _send(self, holder: bytes, request: Request) -> bytes:
        if self._own is not None and holder == self._identity.public:
            return encode(self._own(request))
        if (node := self.nodes.get(holder)) is None:
            raise PlatformUnavailable("this key share holder is unreachable: it is on no node that answers")
        if not isinstance(request, requests.DealShares | requests.Commit) or request.proof is None:
            return await self._transport(node, request)
        assert self._log is not None
        size = signed_note.parse(request.proof.note).size
        old_size, self._sizes[holder] = min(size, self._sizes.get(holder, 0)), size
        for _ in range(CONFLICTS_MAX):
            path = consistency_proof(self._log.tree, old_size, size) if 0 < old_size < size else []
            proof = replace(request.proof, old_size=old_size, consistency=tuple(path))
            try:
                return await self._transport(node, replace(request, proof=proof))
            except Conflict as conflict:
                old_size = conflict.details.get("size", -1)
                if not isinstance(old_size, int) or not 0 <= old_size <= size:
                    raise Inconsistent(DISPUTE) from None
        raise PlatformUnavailable(
            "too many retries: this key share holder reports a different size of the audit log on each attempt"
        )

    def _blame(self, holder: bytes, fault: Fault) -> None:
        if fault.is_lie or not self._is_out(holder):
            self._faults[holder] = fault
            self._report(holder, fault)

    def _too_few(self, rule: str) -> TooFewHolders:
        reasons = {name_of(holder): fault.reason for holder, fault in self._faults.items()}
        listed = "; ".join(f"{name}: {reason}" for name, reason in reasons.items())
        hint = _AFTER_DISPUTE if DISPUTE in reasons.values() else TooFewHolders.default_hint
        return TooFewHolders(f"{rule} ({listed})", hint=hint, holders=reasons)
