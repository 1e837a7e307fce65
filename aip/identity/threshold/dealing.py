"""A dealing: one execution of the protocol for distributed key generation.

Each *dealer* splits a secret into parts, and sends one part to each new *holder*. A holder's key share is the weighted sum of
the parts that it received.

    purpose                       dealers           each dealer's secret   weights in the sum
    create a key                  the new holders   a random secret        1
    refresh shares or move them   the old holders   its old share          Lagrange coefficients, which preserve the key
    split a complete key          its only holder   that key               Lagrange coefficients

    step     what each participant signs and sends
    offer    a one-time encryption key. The dealing's `Terms` list all offers, and later signatures cover the `Terms`
    deal     Feldman's commitments, a proof that it knows its secret, and an encrypted share for each holder
    check    a receipt for each deal that it saw, and complaints about shares that do not match their commitments
    answer   for each complaint, the disputed share and its encryption randomness, so that anyone can see who lied
    sum      the resulting public key, once its own share is on disk

Guarantees
  - A dealer is excluded if its deal is malformed, shares the wrong secret or exists in two versions, or if it fails to refute a
    complaint. `judge` accuses a participant of lying only on the evidence of that participant's signed messages.
  - The coordinator learns no share of an honest holder: only a holder's own complaint reveals its share.
  - A key is valid once *all* n holders have signed the same result. Up to t holders may lie. If n - t signers were enough,
    t of them could drop their new shares after the old shares are erased. The key would then be lost.
  - A participant's state is only in memory. A crash destroys its one-time key, so it cannot restart and deal twice.

Limits: a dealer can bias a new public key by dropping out after seeing the others' commitments. This reveals no secret.

Sources: Pedersen, 1991, with the proofs of Komlo and Goldberg, 2020; Desmedt and Jajodia, 1997; Wong, Wang and Wing, 2002.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import msgspec

from ...storage.crypto import sealed_box
from .groups import Entropy, Group
from .records import (
    HOLDERS_MIN,
    Committee,
    HolderRefused,
    Identity,
    Receipt,
    SharedKey,
    Signed,
    decoded,
    digest_of,
    encode,
    group_named,
    name_of,
)
from .sharing import is_share, lagrange, polynomial, public_share, share_at, weighted_sum


class Terms(msgspec.Struct, frozen=True):
    committee: Committee
    source: SharedKey | None  # The key to reshare, or None for a new key.
    session: bytes
    offers: tuple[Signed, ...]

    @property
    def group(self) -> Group:
        return group_named(self.committee.group)

    @property
    def dealers(self) -> Committee:
        return self.committee if self.source is None else self.source.committee

    def offered(self, holder: bytes) -> bytes:
        return next(offer.body for offer in self.offers if offer.author == holder)


class Deal(msgspec.Struct, frozen=True):
    commitments: tuple[bytes, ...]
    proof: tuple[bytes, bytes]  # A Schnorr proof that the dealer knows the secret behind `commitments[0]`.
    boxes: tuple[bytes, ...]  # The encrypted shares, in the order of the holders.


class Check(msgspec.Struct, frozen=True):
    receipts: tuple[Receipt, ...]
    complaints: tuple[bytes, ...]  # The dealers whose shares were invalid.


Openings = dict[bytes, tuple[bytes, bytes]]  # Each holder's share, with the ephemeral key that encrypted it.


@dataclass(frozen=True, slots=True)
class Fault:
    reason: str
    # Whether the fault shows dishonesty. It is false for a missing answer or a refusal, which may have honest causes.
    is_lie: bool = True


Faults = dict[bytes, Fault]
NO_SHARE = Fault("has no share to deal", is_lie=False)


@dataclass(frozen=True, slots=True)
class Verdict:
    key: SharedKey | None  # None if there were too few valid deals.
    # Maps each accepted dealer to a weight. A holder's key share is the weighted sum of the parts from these dealers.
    weights: Mapping[bytes, int]
    faults: Faults


class Participant:
    """A dealer or holder in one dealing. Each step must be taken once and in order; otherwise it raises `HolderRefused`."""

    def __init__(self, identity: Identity, session: bytes, entropy: Entropy) -> None:
        self._identity = identity
        self._entropy = entropy
        self._private = entropy(sealed_box.KEY_BYTES)
        self._steps = ["deal", "check", "answer", "sum"]
        self._dealt: Openings = {}
        self._received: dict[bytes, bytes] = {}  # The share received from each dealer.
        self.session = session
        self.committee: Committee | None = None  # Set once the terms are accepted.
        self.offer = identity.sign("offer", session, sealed_box.public_of(self._private))

    def deal(self, terms: Terms, share: bytes | None) -> Signed:
        """Split this participant's secret into a part for each new holder. Return a signed message with the encrypted parts.

        For a new key, the secret is random. If an existing key is shared again, the secret is `share`: this participant's share
        of that key. If `share` is then None, the message is empty.
        """
        if self.offer not in terms.offers or not _are_sound(terms):
            raise HolderRefused("the terms of the dealing are malformed, or lack this holder's one-time key")
        self._enter("deal")
        self._terms, group, committee = terms, terms.group, terms.committee
        self.committee = committee
        secret = group.random(self._entropy) if terms.source is None else share
        if secret is None:
            return self._signed("deal", b"")
        coefficients = polynomial(group, secret, committee.need, self._entropy)
        commitments = tuple(map(group.public, coefficients))
        for index, holder in enumerate(committee.holders, 1):
            self._dealt[holder] = share_at(group, coefficients, index), self._entropy(sealed_box.KEY_BYTES)
        boxes = tuple(
            sealed_box.seal(terms.offered(holder), *opening) for holder, opening in self._dealt.items()
        )
        nonce = group.random(self._entropy)
        point = group.public(nonce)
        challenge = _challenge(terms, self._identity.public, commitments, point)
        proof = point, group.add(nonce, group.multiply(secret, challenge))
        return self._signed("deal", encode(Deal(commitments, proof, boxes)))

    def check(self, deals: Sequence[Signed]) -> Signed:
        self._enter("check")
        terms, me = self._terms, self._identity.public
        self._deals = _by_author(terms, "deal", deals, terms.dealers)
        complaints = []
        if me in terms.committee.holders:
            index = terms.committee.index(me)
            for dealer, message in self._deals.items():
                if (deal := _well_formed(terms, message)) is None:
                    continue
                share = sealed_box.unseal(self._private, deal.boxes[index - 1])
                if share is not None and is_share(terms.group, deal.commitments, index, share):
                    self._received[dealer] = share
                else:
                    complaints.append(dealer)
        receipts = tuple(signed.receipt for signed in self._deals.values())
        return self._signed("check", encode(Check(receipts, tuple(complaints))))

    def answer(self, checks: Sequence[Signed]) -> Signed:
        self._enter("answer")
        self._checks = checks
        openings = {
            holder: self._dealt[holder]
            for holder, check in _checks(self._terms, checks).items()
            if check is not None and self._identity.public in check.complaints and self._dealt
        }
        return self._signed("answer", encode(openings))

    def sum(self, answers: Sequence[Signed]) -> tuple[SharedKey, bytes, Signed]:
        """Combine the received contributions, and return (the shared key, this holder's share, a signed confirmation).

        Send the confirmation only once the key and the share are on disk.
        """
        self._enter("sum")
        terms = self._terms
        verdict = judge(terms, self._deals.values(), self._checks, answers)
        if verdict.key is None or not verdict.weights.keys() <= self._received.keys():
            raise HolderRefused(
                "this holder cannot compute its key share: it received too few valid shares from the dealers"
            )
        share = weighted_sum(
            terms.group, ((self._received[dealer], by) for dealer, by in verdict.weights.items())
        )
        box = sealed_box.seal(terms.committee.recovery.public, share, self._entropy(sealed_box.KEY_BYTES))
        return verdict.key, share, self._identity.sign("sum", digest_of(verdict.key), box)

    def _enter(self, step: str) -> None:
        if self._steps[:1] != [step]:
            raise HolderRefused(f"`{step}` is not the next step of this dealing")
        del self._steps[0]

    def _signed(self, step: str, body: bytes) -> Signed:
        return self._identity.sign(step, digest_of(self._terms), body)


def judge(
    terms: Terms, deals: Iterable[Signed], checks: Iterable[Signed], answers: Iterable[Signed]
) -> Verdict:
    """Compute the result of a dealing from its public messages."""
    faults: Faults = {}
    good: dict[bytes, Deal] = {}
    messages = _by_author(terms, "deal", deals, terms.dealers)
    for dealer, message in messages.items():
        deal = _well_formed(terms, message)
        if not message.body:
            faults[dealer] = NO_SHARE
        elif deal is None:
            faults[dealer] = Fault("dealt something malformed, or a point outside the group")
        elif flaw := _flaw_of_secret(terms, dealer, deal):
            faults[dealer] = Fault(flaw)
        else:
            good[dealer] = deal

    complaints = _compare(terms, messages, checks, faults)
    replies = _by_author(terms, "answer", answers, terms.dealers)
    for holder, dealer in complaints:
        if dealer in faults or dealer not in good:
            continue
        opening = (decoded(replies[dealer].body, Openings) or {}).get(holder) if dealer in replies else None
        if opening is None:
            faults[dealer] = Fault(f"did not answer the complaint of {name_of(holder)}", is_lie=False)
        elif _refutes(terms, good[dealer], holder, *opening):
            faults[holder] = Fault(f"complained about a good share from {name_of(dealer)}")
        else:
            faults[dealer] = Fault(f"dealt a wrong share to {name_of(holder)}")
    return _sum(terms, {dealer: deal for dealer, deal in good.items() if dealer not in faults}, faults)


def _compare(
    terms: Terms, deals: Mapping[bytes, Signed], checks: Iterable[Signed], faults: Faults
) -> list[tuple[bytes, bytes]]:
    """Compare the deals that the holders saw, adding to `faults`. Returns the (holder, dealer) pair of each complaint."""
    context, receipts = digest_of(terms), {dealer: signed.receipt for dealer, signed in deals.items()}
    complaints = []
    for holder, check in _checks(terms, checks).items():
        others = [item for item in check.receipts if item != receipts.get(item.author)] if check else []
        if check is None or not all(item.holds("deal", context) for item in others):
            faults[holder] = Fault("sent a malformed check, or a forged receipt")
            continue
        for receipt in others:
            if receipt.author in receipts and receipt.digest != receipts[receipt.author].digest:
                faults[receipt.author] = Fault("signed two versions of its deal")
        complaints += [(holder, dealer) for dealer in receipts if dealer in check.complaints]
    return complaints


def _sum(terms: Terms, deals: Mapping[bytes, Deal], faults: Faults) -> Verdict:
    if len(deals) < terms.dealers.need:
        return Verdict(None, {}, faults)
    group, source, indices = (
        terms.group,
        terms.source,
        {dealer: terms.dealers.index(dealer) for dealer in deals},
    )
    weights = {
        dealer: 1 if source is None else lagrange(group, indices[dealer], indices.values())
        for dealer in deals
    }
    commitments = tuple(
        group.combine((deal.commitments[power], weights[dealer]) for dealer, deal in deals.items())
        for power in range(terms.committee.need)
    )
    made_at_s = terms.committee.since_s if source is None else source.made_at_s
    return Verdict(SharedKey(terms.committee, commitments, made_at_s), weights, faults)


def is_box_key(public: bytes) -> bool:
    try:
        sealed_box.seal(public, b"", bytes(sealed_box.KEY_BYTES))
    except ValueError:
        return False
    return True


def _are_sound(terms: Terms) -> bool:
    new, old, source = terms.committee, terms.dealers, terms.source
    authors = {
        offer.author
        for offer in terms.offers
        if offer.holds("offer", terms.session) and is_box_key(offer.body)
    }
    return (
        len(authors) == len(terms.offers)
        and len(authors & set(new.holders)) == len(new.holders) >= HOLDERS_MIN
        and is_box_key(new.recovery.public)
        and (new.id, new.group, new.log) == (old.id, old.group, old.log)
        and (source is None or len(source.commitments) == old.need)
        and (source is None or all(map(terms.group.is_point, source.commitments)))
    )


def _by_author(terms: Terms, step: str, messages: Iterable[Signed], among: Committee) -> dict[bytes, Signed]:
    context = digest_of(terms)
    valid = {message.author: message for message in messages if message.holds(step, context)}
    return {author: valid[author] for author in among.holders if author in valid}


def _checks(terms: Terms, messages: Iterable[Signed]) -> dict[bytes, Check | None]:
    signed = _by_author(terms, "check", messages, terms.committee)
    return {holder: decoded(message.body, Check) for holder, message in signed.items()}


def _well_formed(terms: Terms, message: Signed) -> Deal | None:
    deal, group, committee = decoded(message.body, Deal), terms.group, terms.committee
    if deal is None or (len(deal.commitments), len(deal.boxes)) != (committee.need, len(committee.holders)):
        return None
    point, response = deal.proof
    return (
        deal if group.is_scalar(response) and all(map(group.is_point, (point, *deal.commitments))) else None
    )


def _flaw_of_secret(terms: Terms, dealer: bytes, deal: Deal) -> str:
    group, source, public, (point, response) = terms.group, terms.source, deal.commitments[0], deal.proof
    if source is not None and public != public_share(group, source.commitments, terms.dealers.index(dealer)):
        return "dealt a share of another epoch or key"
    challenge = _challenge(terms, dealer, deal.commitments, point)
    if group.public(response) != group.combine([(point, 1), (public, challenge)]):
        return "did not prove that it knows its secret"
    return ""


def _challenge(terms: Terms, dealer: bytes, commitments: Sequence[bytes], point: bytes) -> int:
    statement = encode(("aip/threshold/1", "possession", digest_of(terms), dealer, commitments, point))
    return int.from_bytes(hashlib.sha512(statement).digest())


def _refutes(terms: Terms, deal: Deal, holder: bytes, share: bytes, ephemeral: bytes) -> bool:
    index = terms.committee.index(holder)
    return (
        len(ephemeral) == sealed_box.KEY_BYTES
        and sealed_box.seal(terms.offered(holder), share, ephemeral) == deal.boxes[index - 1]
        and is_share(terms.group, deal.commitments, index, share)
    )
