"""JSON proofs that anybody can verify with the public keys of a council: decisions and equivocations."""

from __future__ import annotations

from typing import Literal, TypeVar

import msgspec

from ...base.formats.canonical_json import NotCanonical, canonical
from .agenda import Item, Question, Vote
from .members import Council, Name
from .messages import BINDING, Kind, Message, NotProven, Number, Signature, digest_of, require

DOCUMENT_BYTES_MAX = 2**17  # Large enough for the longest question and votes, with every character escaped.

T = TypeVar("T")


class Outcome(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    number: Number
    question: Question
    decision: Literal["approve", "deny"]
    votes: dict[str, Vote]

    @classmethod
    def of(cls, item: Item) -> Outcome:
        assert item.decision
        return cls(
            item.number, item.question, "approve" if item.decision == "approve" else "deny", item.votes
        )

    @property
    def digest(self) -> str:
        try:
            return digest_of(canonical(msgspec.to_builtins(self)))
        except NotCanonical as error:
            raise NotProven(error.message) from None

    def is_signed(self, council: Council, member: str, signature: bytes) -> bool:
        message = Message(Kind.DECISION, member, 0, self.number, self.digest, signature)
        return member in council.projects and message.is_signed(council)


class Decision(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="decision"):
    """An outcome signed by at least f + 1 replicas, so that at least one signer is honest."""

    council: Name
    outcome: Outcome
    signatures: dict[Name, Signature]

    def verify(self, council: Council) -> None:
        """Raise `NotProven` unless this decision has enough valid signatures of the council's members."""
        require(self.council == council.name, f"this is a decision of {self.council}, not of {council.name}")
        for member, signature in self.signatures.items():
            require(
                self.outcome.is_signed(council, member, signature), f"{member} has not signed this decision"
            )
        count, needed = len(self.signatures), council.faulty_max + 1
        require(count >= needed, f"a decision needs {needed} signatures, and this one has {count}")


class Equivocation(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag="equivocation"):
    """A proof that one council member signed two messages that contradict each other."""

    council: Name
    member: Name
    messages: tuple[Message, Message]

    @classmethod
    def of(cls, council: Council, first: Message, second: Message) -> Equivocation:
        # Drop the bodies of these message kinds, which may be too large for the audit log.
        if first.kind in (Kind.VIEW_CHANGE, Kind.NEW_VIEW):
            first, second = (msgspec.structs.replace(message, body=b"") for message in (first, second))
        return cls(council.name, first.sender, (first, second))

    @property
    def charge(self) -> str:
        """The key under which this proof is stored: the accused member and the kind of the contradicting messages.

        Only one proof is kept per key, so a dishonest member cannot fill the disk.
        """
        return f"{self.member} {self.messages[0].kind}"

    def verify(self, council: Council) -> None:
        """Raise `NotProven` unless the member signed both messages and they contradict each other."""
        first, second = self.messages
        require(self.council == council.name, f"this is about {self.council}, not about {council.name}")
        for message in self.messages:
            is_own = message.sender == self.member and message.is_signed(council)
            require(
                is_own and (not message.body or message.has_its_body()),
                f"{self.member} has not signed both messages",
            )
        differ = first.kind in BINDING and first.slot == second.slot and first.digest != second.digest
        require(differ, "the two messages do not contradict each other")


def read_proof(data: bytes) -> Decision | Equivocation:
    """Parse a decision or an equivocation from JSON. Raises `NotProven` if it is malformed."""
    decoder: msgspec.json.Decoder[Decision | Equivocation] = msgspec.json.Decoder(Decision | Equivocation)
    return _read(data, decoder, "decision", "aip council export NAME NUMBER")


def read_council(data: bytes) -> Council:
    """Parse a council from JSON. Raises `NotProven` if it is malformed."""
    return _read(data, msgspec.json.Decoder(Council), "council", "aip council export NAME")


def _read(data: bytes, decoder: msgspec.json.Decoder[T], what: str, command: str) -> T:
    hint = f"`{command}` prints one"
    if len(data) > DOCUMENT_BYTES_MAX:
        raise NotProven(f"not a {what}: more than {DOCUMENT_BYTES_MAX} bytes", hint=hint)
    try:
        return decoder.decode(data)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise NotProven(f"not a {what}: {str(error)[:200]}", hint=hint) from None
