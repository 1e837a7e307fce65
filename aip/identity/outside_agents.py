"""The registry of outside agents: agents of other platforms that have announced themselves, and are searchable while alive.

An agent announces itself with a card (`card.py`). The registry checks the card's form, size, signature, owner and age, and
journals the card. The agent then sends a heartbeat with its DID every `HEARTBEAT_S`.

    missed heartbeats    liveness   in searches
    none                 1          ranked normally
    1 or 2               0.5        ranked lower
    3 or more ("lost")   0          hidden until its next heartbeat

Guarantees
  - A card is signed by the key of its `owner`. Only an agent with an already proven DID (as in the ANP protocol) may send
    an unsigned card, and is then its own owner.
  - Only the owner that announced an agent can change its card, and no older card replaces a newer one.
  - The registry never contacts the addresses in a card.

A project holds at most `AGENTS_MAX` agents. In a full project, a new agent replaces the "lost" agent with the oldest heartbeat.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

import msgspec

from ..errors import NotFound, Refused
from ..runtime.journal.records import Form, Record
from . import proof
from .card import Card, verify_card
from .did import ProofRefused, keys_of

CARD_BYTES_MAX = 64 * 2**10  # Enough for fifty capabilities with their schemas.
AGENTS_MAX = 10_000  # The maximum agents per project; a search ranks this many within a millisecond.
# The size limit for all of a project's cards, which are kept in memory. It allows 6 KiB each for 10,000 agents.
PROJECT_BYTES_MAX = 64 * 2**20
DID_CHARS_MAX = 300

HEARTBEAT_S = 30.0
LATE_S = 10.0  # The grace period before a heartbeat counts as missed.
LIVENESS = (1.0, 0.5, 0.5, 0.0)  # An agent's liveness score after 0, 1, 2, and 3 or more missed heartbeats.

FORM = Form()  # The version of the journal's format.
ANNOUNCED, WITHDRAWN = 1, 2

Written = tuple[int, bytes]  # A record of the journal: its kind and payload.
_encode = msgspec.msgpack.Encoder(order="deterministic").encode


class Announced(msgspec.Struct, frozen=True):
    """An agent's announcement, as stored in the journal."""

    project: str
    card: bytes  # The card's JSON, exactly as signed.
    signed_at_s: float
    by: str  # The person whose API key announced the agent.


class RegistryFull(Refused):
    """The project has reached its limit of external agents, or of the bytes of their cards."""

    code = "refused.registry_full"
    retryable = True
    default_hint = "withdraw some: aip agents withdraw DID"


class OutsideAgent(msgspec.Struct, frozen=True):
    card: Card
    announced: Announced


def record_of(url: str, project: str) -> str:
    """Return the name under which the reputation of the external agent at `url` is stored. No agent type has such a name."""
    return f"a2a:@{project}{'.' if project else ''}{'0' * 12}/{url.rstrip('/')}"


class OutsideAgents:
    """The outside agents of all projects, rebuilt from their journal."""

    def __init__(self) -> None:
        self._projects: dict[str, dict[str, OutsideAgent]] = {}
        self._bytes: Counter[str] = Counter()  # The total size of each project's cards.

    def of(self, project: str) -> Mapping[str, OutsideAgent]:
        return self._projects.get(project, {})

    @property
    def projects(self) -> list[str]:
        return list(self._projects)

    def get(self, project: str, agent: str) -> OutsideAgent:
        """Return an announced agent of a project. Raises `NotFound`."""
        entry = self.of(project).get(agent)
        if entry is None:
            raise NotFound(
                f"no external agent {agent[:DID_CHARS_MAX]!r} is announced here", hint="announce it again"
            )
        return entry

    # The journal

    def apply(self, record: Record) -> None:
        self.fold(record.kind, record.payload)

    def fold(self, kind: int, payload: bytes) -> None:
        if kind == ANNOUNCED:
            self._put(msgspec.msgpack.decode(payload, type=Announced))
        elif kind == WITHDRAWN:
            self._remove(*msgspec.msgpack.decode(payload, type=tuple[str, str]))

    def _put(self, announced: Announced) -> None:
        card = msgspec.json.decode(announced.card, type=Card)
        self._remove(announced.project, card.id)
        self._projects.setdefault(announced.project, {})[card.id] = OutsideAgent(card, announced)
        self._bytes[announced.project] += len(announced.card)

    def _remove(self, project: str, agent: str) -> None:
        if entry := self._projects.get(project, {}).pop(agent, None):
            self._bytes[project] -= len(entry.announced.card)

    def snapshot(self) -> bytes:
        return _encode([agent.announced for agents in self._projects.values() for agent in agents.values()])

    def restore(self, snapshot: bytes) -> None:
        for announced in msgspec.msgpack.decode(snapshot, type=list[Announced]):
            self._put(announced)

    # Changes

    def announce(
        self, project: str, document: bytes, by: str, now_s: float, proven: str = "", lost: str = ""
    ) -> tuple[str, list[Written]]:
        """Check the agent card in `document`, and return the agent's DID and the journal records that register the card.

        There are no records if the card is unchanged. `by` is the person who sent it, and `proven` is a DID that the sender has
        proven to own. `lost` is the agent to evict if the project is full. Raises `ProofRefused` or `RegistryFull`.
        """
        card, signed_at_s = _own_card(document, proven, now_s) if proven else _signed_card(document, now_s)
        agents = self.of(project)
        current = agents.get(card.id)
        written: list[Written] = []
        if current is not None:
            if current.card.owner != card.owner:
                raise ProofRefused(
                    f"{card.id} was announced by another owner",
                    reason="holder",
                    hint="that owner can withdraw it",
                )
            if current.announced.card == document:
                return card.id, written
            if signed_at_s < current.announced.signed_at_s:
                raise ProofRefused(
                    f"this card is outdated: a newer card of {card.id} is known",
                    reason="replay",
                    hint="sign a new one",
                )
        elif len(agents) >= AGENTS_MAX:
            if not lost:
                raise RegistryFull(f"limit of {AGENTS_MAX} external agents reached in this project")
            written.append((WITHDRAWN, _encode((project, lost))))
        replaced = 0 if current is None else len(current.announced.card)
        if self._bytes[project] - replaced + len(document) > PROJECT_BYTES_MAX:
            raise RegistryFull(
                f"the cards of the project's external agents exceed the limit of {PROJECT_BYTES_MAX} bytes"
            )
        written.append((ANNOUNCED, _encode(Announced(project, document, signed_at_s, by))))
        return card.id, written

    def withdraw(self, project: str, agent: str) -> Written:
        """Return the journal record that removes an agent. Raises `NotFound`."""
        self.get(project, agent)
        return WITHDRAWN, _encode((project, agent))


def _signed_card(document: bytes, now_s: float) -> tuple[Card, float]:
    """Verify a signed card, and return it with the time of its signature. Raises `ProofRefused`."""
    plain = proof.read_document(document, CARD_BYTES_MAX)
    owner = str(plain.get("owner", ""))
    card = _checked(verify_card(plain, {owner: keys_of(owner)}, now_s))
    signed = [proof.time_of(item.get("created")) for item in proof.proofs_of(plain)]
    return card, max(signed)


def _own_card(document: bytes, proven: str, now_s: float) -> tuple[Card, float]:
    """Parse the unsigned card of an agent that has proven its DID, and return it with `now_s`. Raises `ProofRefused`."""
    proof.read_document(document, CARD_BYTES_MAX)
    try:
        card = _checked(msgspec.json.decode(document, type=Card))
    except msgspec.ValidationError as error:
        raise ProofRefused(f"not a card: {error}", reason="form") from None
    if (card.id, card.owner) != (proven, proven):
        raise ProofRefused(f"the card is for {card.id}, but {proven} sent it", reason="holder")
    return card, now_s


def _checked(card: Card) -> Card:
    if (
        not card.id.startswith("did:")
        or len(card.id) > DID_CHARS_MAX
        or not card.id.isprintable()
        or " " in card.id
    ):
        raise ProofRefused(f"the card's id is not a DID: {card.id[:100]!r}", reason="form")
    return card
