"""Authorizes each item in a frame, which is a batch of items from another process (the *peer*).

A *pool* is the set of cells that run one version of one codebase. These cells hand agents and messages to each other, so they
trust each other. Any other peer may send items only in its own name:

    item                  is accepted if
    the frame itself      it has the peer's authenticated name and generation, and no newer process has replaced the peer
    a new message         its id has the peer's generation, and its sender is the peer (a run or client) or an agent of the
                          peer's pool. The paying account must belong to the message's run or project
    a forwarded message   the peer is in the recipient's pool. For a one-way message, an older version's pool also counts
    `Reply`, `Part`,      the call was sent to the peer, or the peer is in the called agent's pool
    `Taken`, `ProgressUpdate`
    `Cancel`, `Credit`    the peer made the call. A cell of the called agent's pool may also forward a `Cancel`
    `Claim`, `HandOver`   the peer is in the agent's pool. A `Claim` must name the peer as the agent's new owner
    `Follow`, `Text`      the item has the secret ticket of the streamed text (`live_text.py`)
    a deadlock probe      the peer is in the waiting agent's pool

A client chooses its own name and sends as `client/<its name>`. It may neither send on behalf of a run nor attach an approval
(the label `approved`). The broker's client may do both: it proves its name, and it delivers messages for the agents of runs.

An agent's message states its run, its chain of callers and its labels. The receiver cannot verify these fields, so policies and
kill orders treat them as assertions by the sending cell. A forged probe can at worst fail a call as a deadlock.

The receiver's own guard (`Guard.arrives`) runs after these checks. In a test or the simulator, cells share one process. Such
cells prove no identity to each other, so their frames are not checked.
"""

from __future__ import annotations

from ...base.ids import project_account
from ...errors import Refused
from ..envelope import Busy, Cancel, Claim, Credit, Envelope, Frame, HandOver, Item, Kind, Probe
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
                continue  # Accept an already verified sender here, which is four times faster than `_item`.
            if why := self._item(frame, item):
                forbidden[index] = why
        return forbidden

    def _item(self, frame: Frame, item: Item) -> str:
        """Return why the frame's source may not send this item, or "" if it may."""
        source, hosts = frame.source, self._locator.hosts
        match item:
            case Envelope():
                return self._envelope(frame, item)
            case HandOver() | Busy():
                allowed = hosts(source, item.agent)
            case Claim():
                allowed = item.claimant == source and hosts(source, item.agent)
            case Cancel():
                allowed = item.id.startswith(f"{source}.") or hosts(source, item.recipient)
            case Credit():
                allowed = item.id.startswith(f"{source}.")
            case Probe():
                allowed = len(item.path) > 1 and (
                    hosts(source, item.path[-2]) or hosts(source, item.recipient)
                )
            case _:
                # Other items are checked later. `self.answers` checks replies, and an item for streamed text needs that text's
                # secret ticket.
                allowed = True
        return (
            ""
            if allowed
            else f"{source} sent a {type(item).__name__.lower()} for an agent or call that is not its own"
        )

    def answers(self, source: str, cell: str, recipient: str) -> bool:
        """Return whether the process `source` may send replies or progress for a call to `recipient` that went to `cell`."""
        return source == cell or self._locator.hosts(source, recipient)

    def _envelope(self, frame: Frame, envelope: Envelope) -> str:
        source, sender = frame.source, envelope.sender
        if envelope.origin != source:
            if self._locator.hosts(source, envelope.recipient):
                return ""
            if envelope.kind == Kind.TELL and self._locator.precedes(source, envelope.recipient):
                return ""  # Allowed: after an upgrade, the old version's cell forwards its queued messages.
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
