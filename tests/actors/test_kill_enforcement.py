"""Enforcement of kill orders on cells that do not answer."""

from __future__ import annotations

import pytest

from aip.actors.nodes.agent import may_host
from aip.runtime.delivery.placement import Membership

MEMBERS = Membership(
    1,
    types={
        "greeter@0123456789ab": "a",
        "writer@0123456789ab": "b",
        "writer.1a2b3c4d@ba9876543210": "c",
    },
    names={"greeter@0123456789ab": ("historian",)},
)


@pytest.mark.parametrize(
    ("target", "pools"),
    [
        ("greeter@0123456789ab/ada", {"a"}),
        ("greeter/ada", {"a"}),
        ("writer", {"b", "c"}),
        ("writer.1a2b3c4d@ba9876543210", {"c"}),
        ("writer.1a2b3c4d", {"c"}),
        ("historian", {"a"}),
        ("nobody", set()),
        ("aip-drill", set()),
        ("plan:report", {"a", "b", "c"}),
        ("nobody/here", set()),
        ("pool:b", {"b"}),
        ("platform", {"a", "b", "c"}),
        ("run/r-1", {"a", "b", "c"}),
        ("tenant:acme", {"a", "b", "c"}),
        ("capability:greet", {"a", "b", "c"}),
    ],
)
def test_a_kill_target_matches_the_pools_that_can_host_it(target: str, pools: set[str]) -> None:
    assert {pool for pool in "abc" if may_host(pool, target, MEMBERS)} == pools


def test_without_membership_a_pool_matches_any_kill_target() -> None:
    assert may_host("a", "nobody/here", None)
