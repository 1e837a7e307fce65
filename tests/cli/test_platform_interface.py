"""Every platform has all methods of its interface, so that the test double hides no difference."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from typing import Any

import pytest
from platform_double import Double

from aip.cli.framework.platforms import GatewayClient, LocalClient
from aip.cli.framework.session import Client
from aip.cli.submit import JobPlatform
from aip.client import AsyncUserClient, Platform, RemotePlatform, UserClient, connect
from aip.client.api.platform import PlatformAPI, Transport
from aip.client.async_platform import AsyncChat, AsyncPlatform
from aip.client.chat import ChatAPI
from aip.client.interface import RunWatcher, TaskReader
from aip.client.local_runs import StoredRuns

SHARED = {
    "as_user",
    "in_transaction",
    "call",
    "stream",
    "result",
    "submit",
    "rehearse",
}  # The interface implements them.
IMPLEMENTED = [
    (TaskReader, StoredRuns),
    (RunWatcher, JobPlatform),
    (Transport, Platform),
    (Transport, RemotePlatform),
    (Client, LocalClient),
    (Client, GatewayClient),
    (Client, Double),
]


def methods() -> Iterator[Any]:
    for interface, kind in IMPLEMENTED:
        for name in dir(interface):
            if not name.startswith("_") and inspect.isfunction(getattr(interface, name)):
                yield pytest.param(interface, kind, name, id=f"{kind.__name__}.{name}")


def parameters(function: Any) -> dict[str, inspect.Parameter]:
    return {name: one for name, one in inspect.signature(function).parameters.items() if name != "self"}


@pytest.mark.parametrize(("interface", "kind", "name"), list(methods()))
def test_a_class_has_the_methods_of_its_interface(interface: type, kind: type, name: str) -> None:
    wanted, found = parameters(getattr(interface, name)), parameters(getattr(kind, name))
    assert name in SHARED or getattr(kind, name) is not getattr(interface, name), "it is only inherited"
    by_place = [one for one, it in wanted.items() if it.kind is it.POSITIONAL_OR_KEYWORD]
    assert list(found)[: len(by_place)] == by_place
    assert wanted.keys() - {"options"} <= found.keys()


@pytest.mark.parametrize(
    ("interface", "kind"), [(PlatformAPI, AsyncPlatform), (ChatAPI, AsyncChat), (UserClient, AsyncUserClient)]
)
def test_the_async_client_has_every_method(interface: type, kind: type) -> None:
    for name in offered(interface).keys() - {"as_user", "chat", "close", "in_transaction"}:
        method = getattr(kind, name)
        assert method.__wrapped__ is getattr(interface, name)
        assert inspect.isasyncgenfunction(method) == returned(method).startswith(("Iterator", "Generator")), (
            name
        )


def test_the_double_takes_no_argument_that_a_platform_lacks() -> None:
    for name in offered(PlatformAPI).keys() & vars(Double).keys():
        if inspect.isfunction(method := getattr(Double, name)):
            assert parameters(method).keys() - {"options"} <= parameters(getattr(Platform, name)).keys(), name


def test_a_platform_can_be_started_with_what_aip_up_asks_for() -> None:
    assert {"options", "idle_stop_s"} <= parameters(connect).keys()


# These need this machine's files or sockets, or act as its owner, for whom a gateway has no routes.
ONLY_LOCAL = {
    "requests to processes": "get ask audit bank broker effects registry rule_memory shard orchestrator",
    "the connection": "peers record home test_home",
    "the console of an application": "console_link console_sign_out",
    "code on this machine": "deploy upgrade trial submit_spec publish_plan unpublish_plan published_plans",
    "schedules": "create_schedule schedule pause_schedule resume_schedule remove_schedule run_schedule",
    "monitoring": "metrics prometheus_text processes exporters breakers",
    "the owner's": "erase transfer rebuild_reputations",
    "parts of the gateway's routes": "views waiting_messages decide_message",
}
# They are about access keys, or need one.
ONLY_REMOTE = {"about", "exchange", "console_code", "set_secret", "remove_secret", "secret_names"}
# Remotely these also take the arguments of `KillService`, in its order.
OF_THE_KILL_SWITCH = {"kill", "lift"}


def offered(kind: type) -> dict[str, Any]:
    """The public members of a class, without methods that only say that they work on the platform's own machine."""
    found = {name: inspect.getattr_static(kind, name) for name in dir(kind) if not name.startswith("_")}
    return {name: one for name, one in found.items() if returned(one) != "NoReturn"}


def returned(member: Any) -> str:
    return str(getattr(member, "__annotations__", {}).get("return"))


def test_local_and_remote_platforms_offer_the_same() -> None:
    local, remote = offered(Platform), offered(RemotePlatform)
    assert local.keys() - remote.keys() == set(" ".join(ONLY_LOCAL.values()).split())
    assert remote.keys() - local.keys() == ONLY_REMOTE
    for name in local.keys() & remote.keys():
        if not inspect.isfunction(local[name]):
            continue
        here, there = parameters(local[name]), parameters(remote[name])
        if name in OF_THE_KILL_SWITCH:
            assert {one: it.default for one, it in here.items()}.items() <= {
                one: it.default for one, it in there.items()
            }.items(), name
            continue
        assert here == there, name
        assert returned(local[name]) == returned(remote[name]), name


@pytest.mark.parametrize("kind", [PlatformAPI, Platform, RemotePlatform])
def test_no_method_returns_an_untyped_dict(kind: type) -> None:
    untyped = re.compile(r"\bJson\b|\[str, Any\]")
    assert [name for name, one in offered(kind).items() if untyped.search(returned(one))] == []
