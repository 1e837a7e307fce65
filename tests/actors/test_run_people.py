"""The people of a run: whose credentials its messages carry, and who may decide its gates."""

import time

import msgspec
import pytest

from aip.actors.records.run_spec import RunSpec, Submitter, write_spec
from aip.actors.runs.people import RunPeople
from aip.governance.projects import ProjectStore, Role
from aip.runtime.guard.credential import Credentials
from aip.storage.settings import Home

CREDENTIALS = Credentials(b"k" * 32, "user:root")
SPEC = RunSpec("r-1", b"", "plan.yaml", b"", {}, [], "user:ada", 0.0, project="acme")
MEMBERS = {"user:eve": ["editor"]}


@pytest.fixture
def home(tmp_path):
    found = Home(tmp_path)
    with ProjectStore(found).changed(lambda changes: None) as page:
        acme = page.create("acme", 0.0)
        page.put(msgspec.structs.replace(acme, members={"user:ada": Role.ADMIN, "user:bob": Role.VIEWER}))
    return found


def people(home, spec=SPEC):
    return RunPeople(home, spec, CREDENTIALS, lambda: MEMBERS, lambda: 5)


def claims(credential):
    return CREDENTIALS.verify(credential).claims


def test_a_member_has_the_role_that_the_project_gives_now(home):
    run = people(
        home, msgspec.structs.replace(SPEC, submitter=Submitter("user:ada", attributes={"team": "red"}))
    )
    told = claims(run.credential(time.time() + 60))
    assert (told.person, told.roles, told.project, told.epoch) == (
        "user:ada",
        ("admin", "operator", "viewer"),
        "acme",
        5,
    )
    assert dict(told.attributes) == {"team": "red"}
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.put(msgspec.structs.replace(page.project("acme"), members={}))
    assert claims(run.credential(time.time() + 60)).roles == ()


def test_a_submitter_with_a_key_keeps_the_keys_role(home):
    run = people(home, msgspec.structs.replace(SPEC, submitter=Submitter("user:zoe", "operator")))
    assert claims(run.credential(0.0)).roles == ("operator", "viewer")


def test_a_command_line_run_needs_a_credential_only_for_limited_tasks(home):
    own = people(home, msgspec.structs.replace(SPEC, project=""))
    assert own.credential(0.0) == ""
    limited = CREDENTIALS.verify(own.credential(0.0, ["tools.git.*"]))
    assert (limited.claims.person, limited.claims.roles) == ("user:root", ("operator",))
    assert not limited.allows(["desk"], "ask", by_agent=True)


def test_a_legacy_run_without_a_submitter_has_the_operator_role(home):
    assert claims(people(home).credential(0.0)).roles == ("operator", "viewer")
    write_spec(home, SPEC)
    child = msgspec.structs.replace(SPEC, run="r-2", submitted_by="run/r-1")
    assert claims(people(home, child).credential(0.0)).person == "user:ada"


def test_attempts_of_one_person_share_a_credential(home):
    run = people(home, msgspec.structs.replace(SPEC, submitter=Submitter("user:ada")))
    assert len({run.credential(1_000.0 + second) for second in range(60)}) == 1


def test_roles_come_from_the_project_the_policy_and_the_key(home):
    run = people(home)
    assert run.roles_of("user:ada") == {"admin", "operator", "viewer"}
    assert run.roles_of("user:eve") == {"editor"}
    assert run.roles_of("user:eve", "viewer") == {"editor", "viewer"}
    assert run.roles_of("user:root") == set()
    assert people(home, msgspec.structs.replace(SPEC, project="")).roles_of("user:root") == {"operator"}
    assert [run.has_anybody(role) for role in ("editor", "viewer", "auditor")] == [True, True, False]


def test_the_owner_approves_a_call_in_place_of_a_role_that_no_person_has(home):
    own, wanted = (
        people(home, msgspec.structs.replace(SPEC, project="")),
        ["role:clerk", "role:editor", "user:x"],
    )
    assert own.roles_of("user:root", "", wanted) == {"operator", "clerk"}  # Eve is an editor.
    assert "clerk" in own.roles_of("user:root", "admin", wanted)
    assert "clerk" not in own.roles_of("user:root", "operator", wanted)
    assert "clerk" not in own.roles_of("user:ada", "admin", wanted)
    assert people(home).roles_of("user:root", "", wanted) == set()
    assert (own.owner_stands_in, people(home).owner_stands_in) == (True, False)
