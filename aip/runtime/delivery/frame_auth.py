"""Authorization of frames from other processes, item by item.

A *trust domain* is a pool: the cells that run one version of one codebase. They forward each other's agents and messages, so
they trust each other. From any other process, a cell accepts only items sent in that process's own name:

    the frame            its source and generation are the peer's, and no newer generation of it is a member
    envelope             sent by its origin, under an id of this generation, for an agent of the origin's pool, for the run
                         that the process is, or for the client that it is; its account is one of its run's, or of the
                         project that it speaks for.
                         Or passed on by a cell of the receiver's own pool; a tell also by one of an older version
    reply, part, taken,  from where the call went, or from another cell of that agent's pool
    progress
    cancel, credit       from the cell that the call came from, or passed on by a cell of the agent's pool
    claim, hand-over     from a cell of the agent's pool, a claim in its own name
    follow, text         from any process that knows the passage's ticket
    probe                from a cell that may host the agent that waits

A client chooses its own name: it sends as `client/<its name>`, and never on behalf of a run. The exception is the broker's
client, which proves its name and delivers the messages of the runs' agents. No other client may claim an approval (the label
`approved`). The run, chain and labels of an agent's message are only claims by its cell, and policies and kill orders treat
them as such. A forged probe can at worst fail a call as a deadlock.

The receiver's own guard (`Guard.arrives`) runs after these checks. Cells within one process (a test, the simulator) prove no
identity to each other, and nothing is checked.
"""

from __future__ import annotations

from ...base.ids import project_account
from ...errors import Refused
from ..envelope import Cancel, Claim, Credit, Envelope, Frame, HandOver, Item, Kind, Probe
from ..guard.approval import APPROVED
from ..ports import Locator
from .peer_identity import VISITOR, PeerIdentity

CLIENT, RUN = "client", "run"
BROKER = f"{CLIENT}-broker-"  # The name prefix of the broker's client.
# The maximum number of senders cached per source. A cell has about 500 agents, but could invent more names.
SENDERS_MAX = 10_000
NONE: frozenset[str] = frozenset()


class SenderNotAllowed(Refused):
    """Raised when a process sends an item in the name of another process."""

    code = "refused.sender"


class FrameAuth:
    def __init__(self, locator: Locator) -> None:
        self._locator = locator
        self._epoch = -1
        # For each source, the agents that it may send as. Valid for the current membership only.
        self._senders: dict[str, set[str]] = {}

    def frame(self, peer: PeerIdentity, frame: Frame) -> str:
        """Return why the whole frame is refused (it is not from the peer, or the peer was replaced), or "" if it is accepted."""
        source = frame.source
        if source == peer.name and frame.generation == peer.generation:
            living = self._locator.generation(source)
            if living is None or living <= frame.generation:
                return ""
            return f"{peer} was replaced by generation {living}"
        if peer.name != VISITOR.name:
            return f"{peer} sends as {source}#{frame.generation}"
        is_client = source.startswith(f"{CLIENT}-") and not source.startswith(BROKER)
        return "" if is_client else f"a client sends as {source}"

    def forbidden_items(self, frame: Frame) -> dict[int, str]:
        """Return, by item index, the reason for refusing each item that the frame's source may not send."""
        if self._epoch != self._locator.epoch:
            self._epoch = self._locator.epoch
            self._senders.clear()
        source, life = frame.source, f"{frame.source}.{frame.generation}."
        senders = self._senders.get(source, NONE)
        forbidden = {}
        for index, item in enumerate(frame.items):
            if (
                type(item) is Envelope
                and item.sender in senders
                and item.origin == source
                and not item.budget
                and item.id.startswith(life)
            ):
                continue  # Fast path for the common case, four times cheaper.
            if why := self._item(frame, item):
                forbidden[index] = why
        return forbidden

    def _item(self, frame: Frame, item: Item) -> str:
        """Return why the frame's source may not send this item, or "" if it may."""
        source, hosts = frame.source, self._locator.hosts
        match item:
            case Envelope():
                return self._envelope(frame, item)
            case HandOver():
                allowed = hosts(source, item.agent)
            case Claim():
                allowed = item.claimant == source and hosts(source, item.agent)
            case Cancel():
                allowed = item.id.startswith(f"{source}.") or hosts(source, item.recipient)
            case Credit():
                allowed = item.id.startswith(f"{source}.")
            case Probe():
                allowed = len(item.path) > 1 and hosts(source, item.path[-2])
            case _:
                allowed = True  # Other items are checked later, with `answers` or by their ticket.
        return (
            ""
            if allowed
            else f"{source} sent a {type(item).__name__.lower()} for an agent or call that is not its own"
        )

    def answers(self, source: str, cell: str, recipient: str) -> bool:
        """Whether `source` may report on a call to `recipient` that was sent to `cell`."""
        return source == cell or self._locator.hosts(source, recipient)

    def _envelope(self, frame: Frame, envelope: Envelope) -> str:
        source, sender = frame.source, envelope.sender
        if envelope.origin != source:
            if self._locator.hosts(source, envelope.recipient):
                return ""
            if envelope.kind == Kind.TELL and self._locator.precedes(source, envelope.recipient):
                return ""  # The newer version takes over the agent's state and its queued messages.
            return f"{source} passes on a message of {envelope.origin or 'no cell'}, and does not host {envelope.recipient}"
        if not envelope.id.startswith(f"{source}.{frame.generation}."):
            return f"{source}#{frame.generation} sent a message of another generation"
        kind, _, key = sender.partition("/")
        if kind == CLIENT:
            allowed = key == source and (not envelope.run or source.startswith(BROKER))
            if allowed and not source.startswith(BROKER) and APPROVED in dict(envelope.labels):
                return f"{source} claims an approval, which only a run and the broker can"
        elif kind == RUN:
            allowed = source == f"{RUN}-{key}" and envelope.run == key
        else:
            allowed = self._locator.hosts(source, sender)
            if allowed:
                self._remember(source, sender)
        if not allowed:
            return f"{source} may not send as {sender}"
        if envelope.budget:
            payer = envelope.budget.partition("/")[0]
            if payer != envelope.run and payer != project_account(envelope.tenant):
                return f"{sender} would pay from {envelope.budget}, which is not an account of its run or project"
        return ""

    def _remember(self, source: str, sender: str) -> None:
        senders = self._senders.setdefault(source, set())
        if len(senders) >= SENDERS_MAX:
            senders.clear()
        senders.add(sender)
