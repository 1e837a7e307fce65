"""Name resolution: a name leads to the newest version of an agent type, whatever its digest."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, strategies as st

from aip.actors.records.deployed_types import TypeRecord, current_types
from aip.actors.records.name_resolution import resolve, resolve_type
from aip.base.ids import project_of
from aip.errors import NotFound, UsageError

OLD, NEW, BOX, OWN, ACME = "000000000001", "000000000002", "000000000003", "000000000004", "acme.000000000005"


def deployed(name: str, pool: str, *called: str) -> dict[str, Any]:
    return {"type": f"{name}@{pool}", "pool": pool, "names": called, "contained": pool in (BOX, ACME)}


TYPES = [  # The oldest first, as the registry has them.
    deployed("greeter", OLD, "greeter"),
    deployed("greeter", NEW, "host"),
    deployed("greeter.11111111", NEW, "guide"),  # Configured.
    deployed("guard.22222222", OLD, "porter"),
    deployed("guard.33333333", BOX, "porter"),
    deployed("clerk.44444444", BOX, "clerk"),
    deployed("clerk.55555555", BOX, "scribe"),
    deployed("twin.66666666", BOX, "left"),
    deployed("twin.77777777", BOX, "right"),
    deployed("llm-agent.88888888", OWN, "writer"),
    deployed("llm-agent.99999999", OWN, "writer"),
    deployed("greeter.aaaaaaaa", ACME, "greeter"),
]


@pytest.mark.parametrize(
    ("name", "found"),
    [
        ("greeter", f"greeter@{NEW}"),
        ("host", f"greeter@{NEW}"),
        ("guide", f"greeter.11111111@{NEW}"),
        ("greeter.11111111", f"greeter.11111111@{NEW}"),
        ("guard", f"guard.33333333@{BOX}"),
        ("porter", f"guard.33333333@{BOX}"),
        ("clerk", f"clerk.44444444@{BOX}"),  # Of two the one that the plan calls so.
        ("scribe", f"clerk.55555555@{BOX}"),
        ("writer", f"llm-agent.99999999@{OWN}"),
    ],
)
def test_a_name_resolves_to_the_newest_type(name: str, found: str) -> None:
    assert resolve(f"{name}/ada", TYPES) == f"{found}/ada"


def test_a_sandboxed_version_replaces_the_old_version_in_name_resolution() -> None:
    types = [deployed("greeter", OLD), deployed("greeter.11111111", BOX)]
    assert resolve_type("greeter", types, "") == f"greeter.11111111@{BOX}"


def test_a_configured_type_does_not_shadow_the_plain_type() -> None:
    types = [deployed("greeter", OLD), deployed("greeter.11111111", NEW)]
    assert resolve_type("greeter", types, "") == f"greeter@{OLD}"


def test_an_ambiguous_name_error_lists_the_candidates() -> None:
    with pytest.raises(UsageError, match=r"left or twin\.66666666, right or twin\.77777777"):
        resolve("twin/ada", TYPES)


def test_names_are_scoped_by_project_and_the_owner_falls_back_to_other_projects() -> None:
    assert resolve_type("greeter", TYPES, "acme") == f"greeter.aaaaaaaa@{ACME}"
    with pytest.raises(NotFound):
        resolve_type("host", TYPES, "acme")
    assert resolve("greeter/ada", TYPES[-1:]) == f"greeter.aaaaaaaa@{ACME}/ada"
    with pytest.raises(NotFound, match="'nobody'"):
        resolve("nobody/ada", TYPES)


@given(
    types=st.lists(st.sampled_from(TYPES), unique_by=lambda one: one["type"]),
    name=st.sampled_from(["greeter", "guard", "clerk", "twin", "writer", "llm-agent", "left", "x"]),
    project=st.sampled_from(["", "acme"]),
)
def test_a_name_never_resolves_to_another_project(
    types: list[dict[str, Any]], name: str, project: str
) -> None:
    try:
        found = resolve_type(name, types, project)
    except NotFound, UsageError:
        return
    assert found in [one["type"] for one in types]
    assert project_of(found) == project


def recorded(kind: str, *, in_plans_only: bool = False) -> TypeRecord:
    return TypeRecord(kind, kind.partition("@")[2], {}, 0.0, in_plans_only)


V1, V2 = "111111111111", "222222222222"
RECORDED = [
    recorded(f"greeter@{V1}"),
    recorded(f"greeter@{V2}"),
    recorded(f"greeter@acme.{V1}"),
    recorded(f"clerk.5e6f7a8b@{V1}"),
    recorded(f"judge@{V1}", in_plans_only=True),
    recorded(f"twin@{V1}"),
    recorded(f"twin.1a2b3c4d@{V1}"),
]


def test_the_agent_list_has_the_newest_version_of_each_standalone_type() -> None:
    assert {name: one.name for name, one in current_types(RECORDED).items()} == {
        "greeter": f"greeter@{V2}",
        "clerk": f"clerk.5e6f7a8b@{V1}",
        "twin": f"twin@{V1}",
        "twin.1a2b3c4d": f"twin.1a2b3c4d@{V1}",
    }
    assert [one.name for one in current_types(RECORDED, "acme").values()] == [f"greeter@acme.{V1}"]


def test_an_agent_that_only_a_plan_has_is_listed_by_its_name() -> None:
    assert list(current_types(RECORDED, names=["judge"])) == ["judge"]
    with pytest.raises(NotFound):
        current_types(RECORDED, names=["judge", "nobody"])
