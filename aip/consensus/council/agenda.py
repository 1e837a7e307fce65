"""The state machine that a council replicates: numbered questions, and the votes on them.

    `ask`, from the platform, adds a question under the next number.
    `vote`, from a member, is counted once, and only while the question is neither decided nor closed.
    `close`, from the platform, ends a question once its approval is decided or has expired, or its run has ended.

Each of these requests changes the state at most once, so a repeated or replayed request is harmless.
"""

from __future__ import annotations

import msgspec

from ...errors import UsageError
from .members import Council
from .messages import Kind, Message, decode, encode

OPEN_MAX = 16  # The maximum number of open questions per project; low because people answer them.
# The number of closed questions kept, so that the agenda fits in one message. Older decisions are in the audit log.
CLOSED_KEPT_MAX = 256


class Question(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    project: str
    run: str
    task: str
    generation: int  # Each retry of the task raises this number, so that the retry is a new question.
    text: str


class Vote(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    approve: bool
    by: str
    comment: str


class Item(msgspec.Struct):
    number: int
    question: Question
    votes: dict[str, Vote] = {}  # The vote of each member.
    decision: str = ""  # The decision is "approve" or "deny", and empty until it is made.
    is_closed: bool = False

    @property
    def state(self) -> str:
        if self.decision:
            return "approved" if self.decision == "approve" else "denied"
        return "withdrawn" if self.is_closed else "open"

    def check_open(self) -> None:
        if self.state != "open":
            raise UsageError(
                f"question {self.number} takes no more votes: it is {self.state}",
                hint="the project that asked it can ask again with `aip retry RUN/TASK`",
            )


class Agenda(msgspec.Struct):
    asked: int = 0
    items: dict[int, Item] = {}

    def snapshot(self) -> bytes:
        """Serialize the agenda. All replicas that have executed the same requests produce the same bytes."""
        return encode(self)

    def unclosed(self) -> list[Item]:
        return [item for item in self.items.values() if not item.is_closed]

    def find(self, question: Question) -> Item | None:
        return next((item for item in self.items.values() if item.question == question), None)

    def has_room(self, project: str) -> bool:
        return sum(item.question.project == project for item in self.unclosed()) < OPEN_MAX

    def is_changed_by(self, request: Message) -> bool:
        if request.kind is Kind.ASK:
            question = decode(request.body, Question)
            is_next = request.sequence == self.asked + 1
            return is_next and self.find(question) is None and self.has_room(question.project)
        item = self.items.get(request.sequence)
        if item is None or item.is_closed:
            return False
        return request.kind is Kind.CLOSE or not (item.decision or request.sender in item.votes)

    def execute(self, request: Message, council: Council) -> None:
        if not self.is_changed_by(request):
            return
        if request.kind is Kind.ASK:
            self.asked += 1
            self.items[self.asked] = Item(self.asked, decode(request.body, Question))
            closed = [item.number for item in self.items.values() if item.is_closed]
            for number in closed[:-CLOSED_KEPT_MAX]:
                del self.items[number]
            return
        item = self.items[request.sequence]
        if request.kind is Kind.CLOSE:
            item.is_closed = True
            return
        item.votes[request.sender] = decode(request.body, Vote)
        approvals = sum(vote.approve for vote in item.votes.values())
        if approvals >= council.needed:
            item.decision = "approve"
        elif len(item.votes) - approvals > len(council.members) - council.needed:
            item.decision = "deny"
