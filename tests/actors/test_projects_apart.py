"""Agents of one project have no way to another's: decided from addresses, where a message leaves and where it arrives."""

from __future__ import annotations

import pytest

from aip.actors.guard.principal import OtherProject, PrincipalCheck
from aip.base.ids import TYPE, check_address, pool_of, project_of
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.credential import Credentials

OURS = "greeter@0123456789ab/ada"
ACME = "greeter@acme.0123456789ab/ada"
ACME_2 = "writer@acme.ba9876543210/r-1.writer.0"
NORTH = "greeter@north.0123456789ab/ada"


def message(sender: str, recipient: str, tenant: str = "") -> Envelope:
    return Envelope("m-1", Kind.CALL, sender, recipient, "greet", b"", tenant=tenant)


@pytest.mark.parametrize(
    ("sender", "recipient", "tenant", "passes"),
    [
        (OURS, OURS, "", True),
        (ACME, ACME_2, "acme", True),
        ("run/r-1", ACME, "acme", True),
        ("client/client-1", ACME, "acme", True),
        ("a/1", "b/2", "", True),
        ("a/1", "b/2", "acme", True),  # In no pool: the one process of a test.
        (ACME, NORTH, "acme", False),
        (ACME, NORTH, "north", False),  # It says that it speaks for them.
        (ACME, OURS, "acme", False),
        (ACME, OURS, "", False),
        (ACME, ACME_2, "", False),
        ("run/r-1", NORTH, "acme", False),
        ("run/r-1", OURS, "acme", False),
        ("client/client-1", ACME, "", False),
    ],
)
def test_a_message_passes_within_its_project_only(
    sender: str, recipient: str, tenant: str, passes: bool
) -> None:
    """B7."""
    check = PrincipalCheck(Credentials(b"", "user:root"))
    for _ in range(2):  # The second time from memory.
        refusal = check.peek(message(sender, recipient, tenant), 0.0)
        assert (refusal is None) == passes
        assert passes or isinstance(refusal, OtherProject)


def test_an_address_names_its_project() -> None:
    assert (project_of(ACME), project_of(OURS), project_of("run/r-1")) == ("acme", "", "")
    assert project_of(f"x@{pool_of('cell-acme-2.0123456789ab-0')}") == "acme-2"
    assert check_address(ACME) == ACME
    for wrong in ("a@acme.0123", "a@.0123456789ab", "a@Acme.0123456789ab", "a@a.b.0123456789ab"):
        assert not TYPE.match(wrong)
