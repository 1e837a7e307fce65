"""Releases, resolves or cancels the messages that were put on hold by a restore (`aip/messaging/restored.py`).

Each decision is audited first.
"""

from __future__ import annotations

from collections.abc import Sequence

from aip.governance.projects import DEFAULT
from aip.messaging import restored
from aip.runtime.guard.approval import COMMENT_CHARS_MAX
from aip.runtime.guard.restore_record import Action, last_restore

from ..base.process import Process, only_clients
from ..clients.broker import BrokerClient
from ..ipc.request import handles
from .project import ProjectMessages
from .store import MessageStore


class RestoredMessages:
    def __init__(self, broker: Process, store: MessageStore) -> None:
        self._broker = broker
        self._store = store

    @handles(BrokerClient.end_hold)
    async def _end_hold(
        self, ids: Sequence[str], action: Action, by: str, comment: str = "", until_s: float = 0.0
    ) -> list[str]:
        only_clients("decide on restored work")
        ended = []
        for project in self._store.projects_of(None):
            if held := _held(project, ids):
                detail = {"act": action, "by": by, "rows": held, "comment": comment[:COMMENT_CHARS_MAX]}
                await self._broker.feed.record("restored.decided", project.tenant or DEFAULT, detail)
                ended += self._apply(project, _held(project, held), action, until_s)
                await project.journal.durable()
        return ended

    def _apply(self, project: ProjectMessages, ids: list[str], action: Action, until_s: float) -> list[str]:
        messages, delivery = project.messages, project.delivery
        now = last_restore(self._broker.site.home).released_at_s(self._broker.clock())
        for id in ids:
            if action == "cancel":
                delivery.cancel(id)
            elif action == "resolve":
                delivery.write(restored.resolve(messages, id, now, until_s or now))
            else:
                delivery.write(restored.release(messages, id, now))
        # The next turn of a conversation may have been waiting for a turn that has just ended.
        lines = {messages.get(id)[0].line for id in ids}
        delivery.serve(*lines)
        for _, recipient in lines:
            project.look_at_events(recipient)
        return ids


def _held(project: ProjectMessages, ids: Sequence[str]) -> list[str]:
    """Return the ids in `ids` whose messages are on hold, in the order of their acceptance."""
    messages = project.messages
    held = (id for id in dict.fromkeys(ids) if id in messages and messages.get(id)[1].before)
    return sorted(held, key=lambda id: messages.get(id)[0].accepted_at)
