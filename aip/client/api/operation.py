"""Declares operations and procedures, and turns them into the methods of clients."""

from __future__ import annotations

import time
from collections.abc import Callable, Coroutine, Iterable, Mapping
from functools import wraps
from typing import Any, Concatenate, Literal, NamedTuple, Protocol, cast, overload

type Body[**P, T] = Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]

REQUIRED: Any = ...  # In `Operation.defaults`, a request must have this argument.


class Right(NamedTuple):
    """The right to call an operation: a key that covers `scope`, and `role` or a higher one. The owner has every right.

    An empty `scope` is either of `runs` and `agents`. `also` names the confined roles, `user` and `approver`, that are let in.
    `reader` there stands for an approver who may read conversations (`privacy.py`).
    """

    scope: str
    role: Literal["viewer", "operator", "admin"]
    also: tuple[Literal["user", "approver", "reader"], ...] = ()


VIEW_AGENTS, OPERATE_AGENTS = Right("agents", "viewer"), Right("agents", "operator")
VIEW_RUNS, OPERATE_RUNS = Right("runs", "viewer"), Right("runs", "operator")


class Operation(NamedTuple):
    """An operation's coroutine, with the way to reach it.

    An argument goes into the path if the route names it. The others go into the query of a GET or DELETE, or else into the body.
    `idempotency_key` is a header.
    """

    body: Body[..., Any]
    method: str
    path: str
    right: Right
    # The names that arguments have over HTTP, where those differ. `work/approval` stands for two segments of the path.
    wire: Mapping[str, str] = {}
    defaults: Mapping[str, Any] = {}  # The defaults over HTTP, where those differ.
    owners: tuple[
        str, ...
    ] = ()  # The arguments that no route has. A remote client ignores `by`, and refuses the others.
    under: str = ""  # The key under which the response has the result, unless it is the result.
    status: int = 200
    problems: tuple[str, ...] = ()  # The error codes for the OpenAPI document, beyond those of every route.
    is_repeatable: bool = (
        False  # Whether a remote client may send the request again. It always may for a GET.
    )
    is_exact: bool = False  # Whether the result holds an application's values, which keep their types.
    waits: bool = (
        False  # Whether the operation may wait for seconds. An asyncio client then runs it without a thread.
    )
    # While an embedded platform moves to another worker, a local client waits before it acts, or repeats the operation.
    takeover: Literal["", "wait", "repeat"] = ""


class Page[T](list[T]):
    """One page of an operation's rows. `total` counts all pages, and `next` is the argument `after` for the following one."""

    def __init__(self, rows: Iterable[T], total: int, next: str = "") -> None:
        super().__init__(rows)
        self.total, self.next = total, next


class Awaiting:
    """The base of a client whose operations are coroutines."""


class Method[**P, T](Protocol):
    """An operation or a procedure as type checkers see it."""

    @overload
    def __get__(self, client: None, owner: type, /) -> Callable[Concatenate[Any, P], T]: ...
    @overload
    def __get__(self, client: Awaiting, owner: type, /) -> Callable[P, Coroutine[Any, Any, T]]: ...
    @overload
    def __get__(self, client: object, owner: type, /) -> Callable[P, T]: ...


class Requester(Protocol):
    """The `self` of a procedure."""

    async def perform[**P, T](
        self, method: Callable[Concatenate[Any, P], T], /, *args: P.args, **named: P.kwargs
    ) -> T: ...

    async def pause(self, seconds: float) -> None: ...

    async def blocking[T](self, work: Callable[..., T], /, *args: Any) -> T: ...


def operation[**P, T](route: str, right: Right, **options: Any) -> Callable[[Body[P, T]], Method[P, T]]:
    """Declare an operation. `route` is a method and a path below `/v1`, and `options` are fields of `Operation`.

    The client's method returns the rows of all pages, up to the argument `limit`.
    """

    def declare(body: Body[P, T]) -> Method[P, T]:
        verb, path = route.split()
        declared = Operation(body, verb, path, right, **options)

        def method(client: Any, /, *args: Any, **named: Any) -> Any:
            if not isinstance(page := client._perform(declared, args, named), Page):
                return page
            rows, limit = list(page), named.get("limit")
            while page.next and (limit is None or len(rows) < limit):
                rows += (page := client._perform(declared, args, named | {"after": page.next}))
            return rows[:limit]

        return _method(method, body, operation=declared)

    return declare


def procedure[**P, T](body: Body[P, T]) -> Method[P, T]:
    """Declare a method that the client makes of operations."""

    def method(client: Any, /, *args: Any, **named: Any) -> Any:
        return result_of(body(_BlockingRequester(client), *args, **named))

    return _method(method, body, procedure=body)


def _method[**P, T](method: Callable[..., Any], body: Body[P, T], **declared: object) -> Method[P, T]:
    vars(wraps(body)(method)).update(declared)
    return cast("Method[P, T]", method)


def operation_of(method: Any) -> Operation:
    declared: Operation = method.operation
    return declared


def operations_of(client: type) -> dict[str, Operation]:
    """Return the operations of a client's class by name, also those that a subclass overrides."""
    members = (member for base in reversed(client.__mro__) for member in vars(base).items())
    return {name: operation_of(member) for name, member in members if hasattr(member, "operation")}


def result_of[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that blocks where it would wait, and so needs no event loop."""
    try:
        work.send(None)
    except StopIteration as ended:
        result: T = ended.value
        return result
    work.close()
    raise RuntimeError(
        "an operation must wait through its `Session`, and a procedure through its `Requester`"
    )


class _BlockingRequester:
    def __init__(self, client: object) -> None:
        self._client = client

    async def perform(self, method: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
        return method(self._client, *args, **named)

    async def pause(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - the caller's own thread runs this

    async def blocking[T](self, work: Callable[..., T], /, *args: Any) -> T:
        return work(*args)
