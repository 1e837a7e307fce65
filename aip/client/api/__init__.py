'''The platform's operations. Each is declared and implemented once, as a coroutine in a module of this package.

    @operation("POST /messages/{message}/cancel", OPERATE_AGENTS, wire={"id": "message"})
    async def cancel_message(self: Session, id: str) -> MessageView:
        """Cancel a message and the agent's work on it."""

The declaration has the route and the right, and the signature has the arguments and the result. These follow from them:

    the methods of `Platform`        `local_session.py` runs the coroutine in the caller's thread, for the platform's owner
    those of `RemotePlatform`        `remote.py` sends the request
    those of `AsyncPlatform`         `async_platform.py` runs either of these without blocking the loop
    the route and its OpenAPI entry  `aip/gateway/rest/declared_routes.py` checks the right, and runs the coroutine

An operation's `self` is a `Session`, which says for whom it acts. So the operation holds the rules of projects and privacy, and
they are the same on every host. A `procedure` is made of operations, and runs in the client.

Streams, calls to agents and uploads of code differ by transport. `platform.py` declares these, and each client implements them.

Importing this package delays every command, so an operation imports what only it needs inside its body.
'''

from __future__ import annotations

from .agents import AgentOperations
from .business_keys import BusinessKeyOperations
from .councils import CouncilOperations
from .inbox import InboxOperations
from .items import ItemOperations
from .kill import KillOperations
from .messages import MessageOperations
from .redo import RedoOperations
from .runs import RunOperations
from .waiting_work import WaitingWorkOperations


class Operations(
    AgentOperations,
    BusinessKeyOperations,
    CouncilOperations,
    InboxOperations,
    ItemOperations,
    KillOperations,
    MessageOperations,
    RedoOperations,
    RunOperations,
    WaitingWorkOperations,
):
    """The methods that every client of a platform has."""
