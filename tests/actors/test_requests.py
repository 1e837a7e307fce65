"""Typed requests between processes: how they travel, and that none escapes the type checker (`wrong_requests.py`)."""

from __future__ import annotations

import ast
import enum
import importlib
import inspect
import pkgutil
import re
import tempfile
import typing
from pathlib import Path
from typing import TypedDict

import msgspec
import pytest

import aip.actors.clients
from aip.actors.ipc.link import Endpoint
from aip.actors.ipc.peers import Peers
from aip.actors.ipc.request import Client, Encoded, Request, at_most_once, handlers_of, handles, idempotent
from aip.errors import NotFound, PlatformUnavailable
from aip.runtime.ports import CellLost, NotSent

ROOT = Path(__file__).resolve().parents[2]


class Size(enum.IntEnum):
    SMALL = 1


class Order(msgspec.Struct, frozen=True, array_like=True):
    item: str
    size: Size


class Receipt(TypedDict):
    count: int


class ShopClient(Client):
    process = "shop"

    @idempotent
    async def order(self, order: Order, count: int = ...) -> tuple[Order, int]: ...

    @idempotent
    async def orders(self, orders: list[Order], /) -> Receipt: ...

    @at_most_once
    async def pay(self, frame: Encoded, /) -> Encoded: ...


class Shop:
    @handles(ShopClient.order)
    async def _order(self, order, count=7):
        if not order.item:
            raise NotFound("no such item")
        return order, count

    @handles(ShopClient.orders)
    async def _orders(self, orders):
        return {"count": sum(one.size is Size.SMALL for one in orders), "newer": True}

    @handles(ShopClient.pay)
    async def _pay(self, frame):
        return frame[::-1]


@pytest.fixture
async def shop():
    with tempfile.TemporaryDirectory() as sockets:  # A socket's path must be short.
        peers, endpoint = Peers(Path(sockets)), Endpoint(handlers_of(Shop()))
        await endpoint.open(peers.socket("shop"))
        yield ShopClient(peers)
        await endpoint.close()
        peers.close()


async def test_structs_arrive_typed_and_handler_defaults_apply(shop):
    tea = Order("tea", Size.SMALL)
    assert await shop.order(tea) == (tea, 7)
    assert await shop.order(count=2, order=tea) == await shop.order.once(tea, 2) == (tea, 2)
    with pytest.raises(NotFound, match="no such item"):
        await shop.order(Order("", Size.SMALL))


async def test_a_typed_dict_keeps_keys_that_its_declaration_lacks(shop):
    assert await shop.orders([Order("tea", Size.SMALL)]) == {"count": 1, "newer": True}


async def test_arguments_are_encoded_as_a_map_a_single_value_or_raw_bytes(shop):
    async def raw(method, value):
        return msgspec.msgpack.decode(await shop.peers.request("shop", method, msgspec.msgpack.encode(value)))

    assert await raw("order", {"order": ["tea", 1]}) == [["tea", 1], 7]
    assert (await raw("orders", [["tea", 1]]))["count"] == 1
    assert await shop.pay(b"\xc1ab") == await shop.peers.request("shop", "pay", b"\xc1ab") == b"ba\xc1"


class Failing(Peers):
    """Fails the first attempts with these errors."""

    def __init__(self, *errors):
        super().__init__(Path("none"))
        self.errors = list(errors)

    async def request(self, name, method, payload=b""):
        if self.errors:
            raise self.errors.pop(0)(name)
        return payload


async def test_only_an_idempotent_request_is_repeated_after_it_may_have_arrived():
    assert await ShopClient(Failing(NotSent, CellLost)).ping(b"a") == b"a"
    assert await ShopClient(Failing(NotSent, NotSent)).pay(b"a") == b"a"
    with pytest.raises(PlatformUnavailable, match="shop exited while it was handling the request"):
        await ShopClient(Failing(CellLost)).pay(b"a")


async def test_a_caller_may_try_once_or_for_less_time():
    with pytest.raises(NotSent):
        await ShopClient(Failing(NotSent)).ping.once(b"")
    with pytest.raises(PlatformUnavailable, match="other did not answer for 0 s"):
        await ShopClient(Failing(NotSent), "other").ping.within(0.0)(b"")


def declared():
    for found in pkgutil.iter_modules(aip.actors.clients.__path__, "aip.actors.clients."):
        module = importlib.import_module(found.name)
        for kind in vars(module).values():
            if isinstance(kind, type) and issubclass(kind, Client) and kind.__module__ == found.name:
                yield from ((module, kind, one) for one in vars(kind).values() if isinstance(one, Request))


def with_names_of_the_type_checker(module):
    names = dict(vars(module))
    for node in ast.parse(Path(module.__file__).read_text()).body:
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
            exec(compile(ast.Module(node.body, []), module.__file__, "exec"), names)
    return names


def test_every_declaration_is_decoded_as_the_type_checker_reads_it():
    """A struct that is imported only for the type checker would arrive as a dict, unless `late_types` names it."""
    for module, kind, request in declared():
        names = with_names_of_the_type_checker(module)
        request.by(None)
        assert callable(request.result)
        parameters = request.declaration.__code__
        assert not parameters.co_flags & (inspect.CO_VARARGS | inspect.CO_VARKEYWORDS), (
            f"{kind.__name__}.{request.name} takes *args or **kwargs"
        )
        if parameters.co_posonlyargcount:
            assert len(request.declaration.__annotations__) == 2, "a positional-only argument is the only one"
        for annotation in request.declaration.__annotations__.values():
            for name in {one.id for one in ast.walk(ast.parse(annotation)) if isinstance(one, ast.Name)}:
                if name in names and name not in vars(module) and name not in kind.late_types:
                    assert typing.is_typeddict(names[name]), f"{kind.__name__}.late_types lacks {name}"


def sources():
    for folder in ("aip", "actors"):
        for path in (ROOT / folder).rglob("*.py"):
            yield path.relative_to(ROOT).as_posix(), path.read_text(encoding="utf-8")


def test_every_declared_request_has_a_handler():
    text = "\n".join(text for _, text in sources())
    bound = {*re.findall(r"handles\(\w+\.(\w+)\)", text), *re.findall(r"Client\.(\w+)\.by\(", text)}
    bound |= {"spread", "refresh", "replace"}  # The keeper binds them in a loop.
    assert not {f"{kind.__name__}.{one.name}" for _, kind, one in declared() if one.name not in bound}


def test_no_request_is_sent_or_handled_by_a_string():
    raw = re.compile(
        r"peers\.request\b|\.request_with_retry\b|\.request_at_most_once\b|\.ask\(\s*f?\"|methods\[\S+\] ="
        r"|Endpoint\(\s*\{\""
    )
    assert {path for path, text in sources() if not path.startswith("actors/ipc/") and raw.search(text)} == {
        "actors/bank/process.py",  # Wraps its declared handlers in a check of the sender.
        "actors/broker/partitions.py",  # Wraps declared handlers in their routes.
        "actors/clients/cell.py",  # Frames of messages, which are bytes both ways.
        "actors/nodes/agent.py",  # The relay of `ipc/peers.py`.
        "aip/client/local.py",  # `Platform.ask`, for tests and scripts.
    }


def test_the_example_of_the_architecture_is_the_real_code():
    page = (ROOT / "docs/internals/architecture.md").read_text(encoding="utf-8")
    parts = re.findall(r"^# (\S+\.py): .*\n((?:.+\n)+)", page.replace("```", ""), re.M)
    assert len(parts) == 3
    for path, code in parts:
        assert " ".join(code.split()) in " ".join((ROOT / path).read_text(encoding="utf-8").split())
