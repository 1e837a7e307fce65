"""The durable state of a PBFT replica, rebuilt from its journal: everything that it must not contradict after a restart.

The replica's own prepares, commits and checkpoints are not stored: they are derived from this state and signed again.
"""

from __future__ import annotations

from enum import IntEnum

import msgspec

from ...runtime.journal.records import FIRST, Record
from .agenda import Agenda
from .members import Council
from .messages import Certificate, Message, NewView, Stable, decode, encode
from .proofs import Equivocation

FORM = FIRST  # The version of the journal's format.
# The number of requests between checkpoints. One question takes five to nine requests. A view change carries all requests since
# the last checkpoint.
CHECKPOINT_EVERY = 8
WINDOW = 2 * CHECKPOINT_EVERY  # The distance between PBFT's low and high water marks.


class Entry(IntEnum):
    REQUEST = 1
    ACCEPTED = 2
    PREPARED = 3
    COMMITTED = 4
    STABLE = 5
    VIEW_CHANGE = 6
    NEW_VIEW = 7
    EQUIVOCATION = 8
    REPORTED = 9


class Log(msgspec.Struct):
    """The durable state of a PBFT replica (a `JournaledState`).

    All integer keys in its dicts are sequence numbers. Entries older than the stable checkpoint are dropped.
    """

    council: Council
    view: int = 0
    view_change: Message | None = None  # This replica's view-change message, until the new view begins.
    new_view: Message | None = None  # The message that began the view.
    pending: list[Message] = []  # Requests that would change the agenda, the oldest first.
    accepted: dict[int, Message] = {}  # Pre-prepares of this view.
    # For each sequence number, the prepared certificate of the latest view.
    prepared: dict[int, Certificate] = {}
    committed: dict[int, Certificate] = {}
    # The last executed sequence number. It is below the stable checkpoint during a state transfer.
    executed: int = 0
    agenda: Agenda = msgspec.field(default_factory=Agenda)
    checkpoints: dict[int, bytes] = {}
    stable: Stable = Stable()
    equivocations: dict[str, Equivocation] = {}  # The proofs, keyed by `Equivocation.charge`.
    reported: list[str] = []  # The `Equivocation.charge` keys that were already written to the audit log.

    @property
    def is_active(self) -> bool:
        return self.view_change is None

    def is_in_window(self, sequence: int) -> bool:
        return 0 < sequence - self.stable.sequence <= WINDOW

    def snapshot(self) -> bytes:
        return encode(self)

    def restore(self, snapshot: bytes) -> None:
        for name, value in msgspec.structs.asdict(decode(snapshot, Log)).items():
            setattr(self, name, value)

    def apply(self, record: Record) -> None:
        data = record.payload
        match Entry(record.kind):
            case Entry.REQUEST:
                self.pending.append(decode(data, Message))
            case Entry.ACCEPTED:
                proposal = decode(data, Message)
                self.accepted[proposal.sequence] = proposal
            case Entry.PREPARED:
                certificate = decode(data, Certificate)
                self.prepared[certificate.proposal.sequence] = certificate
            case Entry.COMMITTED:
                certificate = decode(data, Certificate)
                self.committed[certificate.proposal.sequence] = certificate
                self._execute()
            case Entry.STABLE:
                self._stabilize(decode(data, Stable))
            case Entry.VIEW_CHANGE:
                self.view_change = decode(data, Message)
                self.view, self.new_view, self.accepted = self.view_change.view, None, {}
            case Entry.NEW_VIEW:
                self.new_view = decode(data, Message)
                self.view, self.view_change = self.new_view.view, None
                proposals = decode(self.new_view.body, NewView).proposals
                self.accepted = {
                    item.sequence: item for item in proposals if self.is_in_window(item.sequence)
                }
            case Entry.EQUIVOCATION:
                proof = decode(data, Equivocation)
                self.equivocations[proof.charge] = proof
            case Entry.REPORTED:
                self.reported.append(decode(data, str))

    def _execute(self) -> None:
        while (certificate := self.committed.get(self.executed + 1)) is not None:
            if certificate.proposal.body:
                self.agenda.execute(decode(certificate.proposal.body, Message), self.council)
            self.executed += 1
            if self.executed % CHECKPOINT_EVERY == 0:
                self.checkpoints[self.executed] = self.agenda.snapshot()
        self.pending = [request for request in self.pending if self.agenda.is_changed_by(request)]

    def _stabilize(self, stable: Stable) -> None:
        low, self.stable = stable.sequence, Stable(stable.matching)
        for table in (self.accepted, self.prepared, self.committed):
            for sequence in [number for number in table if number <= low]:
                del table[sequence]
        self.checkpoints = {at: state for at, state in self.checkpoints.items() if at >= low}
        if stable.state and self.executed < low:
            self.agenda, self.executed = decode(stable.state, Agenda), low
            self.checkpoints[low] = stable.state
            self._execute()
