"""Wrong callers and handlers, for mypy only. `scripts/check` fails on a `type: ignore` that hides no error."""

from aip.actors.clients.broker import BrokerClient
from aip.actors.ipc.request import handles
from aip.results.messages import MessageView


async def call(broker: BrokerClient) -> None:
    (await broker.cancel("m-1", tenant="acme"))["state"].upper()
    await broker.cancel(1)  # type: ignore[arg-type]
    await broker.cancel()  # type: ignore[call-arg]
    await broker.cancel.once("m-1", tennant="acme")  # type: ignore[call-arg]
    await broker.cancel.within(1.0)("m-1", sender=None)  # type: ignore[arg-type]
    await broker.cancle("m-1")  # type: ignore[attr-defined]
    (await broker.cancel("m-1"))["status"]  # type: ignore[misc]


class Handlers:
    @handles(BrokerClient.cancel)
    async def right(self, id: str, tenant: str | None = None, sender: str = "") -> MessageView:
        raise NotImplementedError

    @handles(BrokerClient.cancel)  # type: ignore[arg-type]
    async def other_result(self, id: str, tenant: str | None = None, sender: str = "") -> dict[str, str]:
        raise NotImplementedError

    @handles(BrokerClient.cancel)  # type: ignore[arg-type]
    async def other_name(self, key: str, tenant: str | None = None, sender: str = "") -> MessageView:
        raise NotImplementedError

    @handles(BrokerClient.cancel)  # type: ignore[arg-type]
    async def other_type(self, id: str, tenant: str = "", sender: str = "") -> MessageView:
        raise NotImplementedError

    @handles(BrokerClient.cancel)  # type: ignore[arg-type]
    async def no_default(self, id: str, tenant: str | None, sender: str = "") -> MessageView:
        raise NotImplementedError

    @handles(BrokerClient.cancel)  # type: ignore[arg-type]
    async def one_less(self, id: str, tenant: str | None = None) -> MessageView:
        raise NotImplementedError


BrokerClient.cancel.by(Handlers().right)
BrokerClient.retry.by(Handlers().right)  # type: ignore[arg-type]
