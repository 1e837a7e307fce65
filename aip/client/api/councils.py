"""The operations between projects: the votes of councils, and the statements of the bank (docs/advanced.md)."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from ...errors import Denied
from .operation import OPERATE_RUNS, VIEW_AGENTS, VIEW_RUNS, operation

if TYPE_CHECKING:
    from ...results.bank import Statement
    from ...results.identity import CouncilRow
    from ...results.platform import CouncilView, DecisionView, QuestionRow
    from .session import Session

NAME = {"name": "council"}
QUESTION = "/councils/{council}/questions/{number}"


class CouncilOperations:
    @operation("GET /councils", VIEW_RUNS)
    async def councils(self: Session) -> list[CouncilRow]:
        """List the councils with their members and public keys (docs/advanced.md)."""
        from ...consensus.council.store import CouncilStore

        return list(map(msgspec.to_builtins, await self.blocking(CouncilStore(self.home).all, self.tenant)))

    @operation("GET /councils/{council}", VIEW_RUNS, wire=NAME)
    async def council(self: Session, name: str) -> CouncilView:
        """Return the voting processes, questions and votes of a council."""
        return await self.get(self.clients.orchestrator.council_show(name, self.tenant))

    @operation(f"POST {QUESTION}/vote", OPERATE_RUNS, wire=NAME, owners=("by",), is_repeatable=True)
    async def council_vote(
        self: Session,
        name: str,
        number: int,
        approve: bool,
        *,
        comment: str = "",
        member: str = "",
        by: str = "",
    ) -> QuestionRow:
        """Cast a vote on question `number` of the council (group of voters) `name`.

        Return the question once the vote is counted.

        `member` names the voter. Through a gateway, that is the project that owns the caller's API key.
        """
        from ...consensus.council.agenda import Vote

        own = self.caller.project.name if self.caller else member or "default"
        if member not in ("", own):
            raise Denied(
                f"a key of the project {own} cannot vote for {member}",
                hint="use a key of the project that votes",
            )
        vote = Vote(approve=approve, by=by or self.person, comment=comment)
        return await self.get(self.clients.orchestrator.council_vote(name, number, own, vote, self.tenant))

    @operation(f"GET {QUESTION}/decision", VIEW_RUNS, wire=NAME)
    async def council_decision(self: Session, name: str, number: int) -> DecisionView:
        """Return the signed decision of the council (group of voters) `name` on question `number`.

        A council tolerates up to f dishonest members. The decision has f + 1 signatures, so at least one is honest.
        """
        return await self.get(self.clients.orchestrator.council_decision(name, number, self.tenant))

    @operation("GET /bank/statement", VIEW_AGENTS)
    async def statement(
        self: Session, project: str = "", since: float = 0.0, until: float = 0.0
    ) -> Statement:
        """Return a project's balance, and the amounts that it has paid and received each day (docs/advanced.md)."""
        return await self.get(
            self.clients.bank.statement(self.tenant_named(project) or "default", since, until)
        )
