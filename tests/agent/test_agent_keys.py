"""Keys of agents that people name, and the addresses of agents that every platform has."""

from __future__ import annotations

import pytest
from hypothesis import given, strategies as st

from aip.base.ids import (
    check_address,
    is_standing,
    is_well_known,
    key_of,
    memory_address,
    name_of_key,
    project_of,
    well_known,
)
from aip.errors import UsageError

RUN = "r-0123456789abcdefgh"


@given(st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=10))
def test_every_name_has_a_key_of_its_own(name: str) -> None:
    address = check_address(f"memory/{key_of(name)}")
    again = name_of_key(address.partition("/")[2])
    assert key_of(again) == key_of(name)
    assert is_standing(address)


@pytest.mark.parametrize(
    ("name", "key"),
    [
        ("ada", "ada"),
        ("ada@example.org", "ada=40example.org"),
        ("Zoë", "Zo=C3=AB"),
        ("Zoe\u0308", "Zo=C3=AB"),
        ("../x", "=2E.=2Fx"),
        ("a=b", "a=3Db"),
        (f"{RUN}.notes.0", f"=72{RUN[1:]}.notes.0"),
    ],
)
def test_a_key_is_a_name_that_people_can_read(name: str, key: str) -> None:
    assert key_of(name) == key


@pytest.mark.parametrize("name", ["", "x" * 129, "ä" * 30, "\ud800"])
def test_an_invalid_name_is_refused(name: str) -> None:
    with pytest.raises(UsageError):
        key_of(name)


def test_the_address_of_a_memory_names_its_project_and_no_version() -> None:
    assert memory_address("greeter@3f2a9c01d2e4/any", "ada") == "memory@000000000000/ada"
    inside = memory_address("greeter@acme.3f2a9c01d2e4/any", "ada")
    assert inside == f"{well_known('memory', 'acme')}/ada" == "memory@acme.000000000000/ada"
    assert project_of(inside) == "acme"
    assert is_well_known(inside)
    assert not is_well_known("memory@3f2a9c01d2e4/ada")
    assert memory_address("greeter/any", "ada") == "memory/ada"


def test_an_agent_has_a_memory_of_its_own_for_all_runs_and_versions() -> None:
    own = memory_address(f"writer.1a2b3c4d@3f2a9c01d2e4/{RUN}.critic.0")
    assert own == memory_address(f"writer.5e6f7a8b@111111111111/{RUN[:-1]}0.critic.1")
    assert own == "memory@000000000000/critic"
    assert memory_address("guestbook@3f2a9c01d2e4/ada=40example.org") == memory_address(
        "x@3f2a9c01d2e4/y", "ada@example.org"
    )
