"""Each feature stops its own attempts: without it they get further, and of two that stop the same one is enough."""

from __future__ import annotations

from dataclasses import replace

import pytest
from sandbox_kit import here, stranger

import aip.testing
from aip.actors import sandboxed
from aip.compute.sandbox import HostFeature

LOCAL = {"family": 2, "kind": 1, "address": ["127.0.0.1", 9]}  # The discard port of nobody.


@pytest.mark.parametrize(
    ("without", "capability", "arguments", "said"),
    [
        ((), "fork", {}, "PermissionError"),
        ((HostFeature.SECCOMP,), "fork", {}, "done"),
        ((), "kill", {"pid": 99_999}, "PermissionError"),
        ((HostFeature.SECCOMP,), "kill", {"pid": 99_999}, "ProcessLookupError"),
        ((), "connect", LOCAL, "PermissionError"),
        ((HostFeature.SECCOMP, HostFeature.NETWORK), "connect", LOCAL, "PermissionError"),
        ((HostFeature.SECCOMP, HostFeature.LANDLOCK), "connect", LOCAL, "OSError"),
        (
            (HostFeature.SECCOMP, HostFeature.LANDLOCK, HostFeature.NETWORK),
            "connect",
            LOCAL,
            "ConnectionRefusedError",
        ),
    ],
)
async def test_each_isolation_feature_stops_its_own_attack(monkeypatch, without, capability, arguments, said):
    if HostFeature.LANDLOCK not in here().has or here().landlock_abi < 4:
        pytest.skip("Landlock of this kernel knows nothing of TCP")
    fewer = replace(here(), has=here().has - set(without))
    monkeypatch.setattr(sandboxed, "host_features", lambda: fewer)
    async with aip.testing.platform(stranger(demand=[])) as p:
        assert await p.call("stranger/a", capability, **arguments) == said
