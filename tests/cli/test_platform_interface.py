"""Every platform has all methods of its interface, so that the test double hides no difference."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any

import pytest
from platform_double import Double

from aip.actors.kill.service import KillService
from aip.cli.framework.platforms import GatewayClient, LocalClient
from aip.cli.framework.session import Client
from aip.cli.submit import JobPlatform
from aip.client import Platform, RemotePlatform, connect
from aip.client.interface import KillSwitch, PlatformAPI, RunWatcher, TaskReader
from aip.client.local import StoredRuns

IMPLEMENTED = [
    (TaskReader, StoredRuns),
    (RunWatcher, JobPlatform),
    (PlatformAPI, Platform),
    (PlatformAPI, RemotePlatform),
    (PlatformAPI, Double),
    (KillSwitch, KillService),
    (KillSwitch, RemotePlatform),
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
    assert getattr(kind, name) is not getattr(interface, name), "it is only inherited"
    by_place = [one for one, it in wanted.items() if it.kind is it.POSITIONAL_OR_KEYWORD]
    assert list(found)[: len(by_place)] == by_place
    assert wanted.keys() - {"options"} <= found.keys()


def test_a_platform_can_be_started_with_what_aip_up_asks_for() -> None:
    assert {"options", "idle_stop_s"} <= parameters(connect).keys()
