"""C17, C18: only the workers of a state's own environment run it, and a test never takes real work."""

import json

import pytest
from database_machines import EMBED, PLAN, until
from simulation import releases

PRODUCTION, PYTEST = {"AIP_ENVIRONMENT": "production"}, {"PYTEST_VERSION": "8.2"}
CONNECTION = "__import__('psycopg').connect(os.environ['AIP_DATABASE_URL'])"
SEND = f"platform.in_transaction({CONNECTION}).send('shop.till/a', {{}}, 'add')"


def refusal(machines, machine, edition="one", **variables):
    worker = machines.begin(machine, edition, **variables)
    assert worker.process.wait() != 0
    return worker.log


def test_a_named_state_refuses_other_workers_before_any_download(machines):
    holder = machines.start("a", **PRODUCTION)
    assert machines.sql("SELECT format FROM {schema}.lease") == [(2,)]
    for variables, fault in (
        ({}, "has no AIP_ENVIRONMENT"),
        ({"AIP_ENVIRONMENT": "staging"}, "has AIP_ENVIRONMENT=staging"),
        (PRODUCTION | PYTEST, "runs under pytest"),
    ):
        assert f"belongs to the environment production, and this process {fault}" in refusal(
            machines, "laptop", "two", **variables
        )
    head = machines.aip("laptop", "up", "--foreground")
    assert (head.returncode, "has no AIP_ENVIRONMENT" in head.stderr) == (2, True)
    assert not (machines.folder / "laptop/state").exists()
    assert "not a name that AIP can use" in refusal(machines, "laptop", AIP_ENVIRONMENT="it's")

    # A client needs no name, but must not have a wrong one.
    assert (
        json.loads(machines.aip("c", "database", "status", "-o", "json").stdout)["environment"]
        == "production"
    )
    assert machines.aip("c", "run", "list", AIP_ENVIRONMENT="staging").returncode == 2
    test = machines.start("t", program="platform = aip.connect(lazy=True)", **PYTEST)
    assert "runs under pytest" in test.ask("call('add')")
    assert "belongs to another environment than test" in test.ask(SEND)
    worker = machines.start("w", program="platform = aip.embed('plan.yaml', required=False).open()")
    assert "another environment than this unnamed worker" in worker.ask(SEND)
    in_cache = machines.start("a", program="platform = aip.connect(lazy=True)", AIP_DATABASE_URL="", **PYTEST)
    assert "runs under pytest" in in_cache.ask("call('add')")
    assert "uses the schema" in machines.aip("c", "deployment", "environment", "staging").stderr
    assert [holder.holds, holder.ask("call('add')")] == [True, "1"]


@pytest.mark.nightly
def test_an_existing_state_is_named_by_a_command_once_all_its_workers_have_the_name(machines):
    old = machines.start("a")
    new = machines.start("b", **PRODUCTION)
    assert "name it with `aip deployment environment production`" in new.log
    assert "the state has no name" in machines.aip("c", "doctor").stdout
    refused = machines.aip("c", "deployment", "environment", "production")
    assert f"process {old.process.pid} on " in refused.stderr
    old.stop()
    assert machines.sql("SELECT format FROM {schema}.lease") == [(1,)]
    assert (
        machines.aip("c", "deployment", "environment", "production").stdout
        == "the environment is production\n"
    )
    assert "has no AIP_ENVIRONMENT" in refusal(machines, "a")
    assert new.ask("call('add')") == "1"


@pytest.mark.nightly
def test_a_data_directory_takes_a_name_too_and_keeps_it_in_a_database(machines):
    plain = {"AIP_DATABASE_URL": ""}
    machines.start("a", **plain, **PRODUCTION).stop()
    assert "runs under pytest" in refusal(machines, "a", **plain, **PYTEST)
    for command in ["up"], ["deployment", "environment", "staging"]:
        assert "belongs to the environment production" in machines.aip("a", *command, **plain).stderr
    assert "has no AIP_ENVIRONMENT" in machines.aip("a", "database", "import").stderr
    assert machines.aip("a", "database", "import", **PRODUCTION).returncode == 0
    assert "has no AIP_ENVIRONMENT" in refusal(machines, "b")

    mistyped = machines.aip("d", "deployment", "environment", "production", **plain)
    assert "there is no state to name" in mistyped.stderr
    machines.start("d", **plain).stop()
    assert "the state has no name" in machines.start("d", **plain, **PRODUCTION).log
    assert machines.aip("d", "deployment", "environment", "production", **plain).returncode == 0
    assert "has no AIP_ENVIRONMENT" in refusal(machines, "d", **plain)


def test_a_test_names_no_state_and_leaves_one_to_real_workers(machines):
    machines.start("t", **PRODUCTION, **PYTEST).stop()
    test = machines.start("t", **PYTEST)
    assert [test.holds, machines.sql("SELECT format FROM {schema}.lease")] == [True, [(1,)]]
    real = machines.start("a")
    until(lambda: "this test is only its client" in test.log)
    assert real.holds
    assert "in use by workers that are no tests" in refusal(machines, "u", "two", **PYTEST)
    real.stop()
    assert "no worker of the application" in test.ask("call('add')")


@pytest.mark.nightly
@pytest.mark.usefixtures("real_timers")
def test_a_deployment_of_1a29a092_upgrades_by_a_rolling_restart_and_is_then_named(machines):
    if not releases.has_commit("1a29a092"):
        pytest.skip("git does not have the commit 1a29a092, as in a shallow clone")
    with releases.checkout_of("1a29a092") as checkout:
        machines.code("old", plan=PLAN.replace("aip/v3", "aip/v2"))
        replicas = [machines.start(name, "old", PYTHONPATH=str(checkout)) for name in "ab"]
        replicas[0].ask("platform.send('shop.till/a', {'invoice': 2}, 'refund')")
        assert "a worker of an earlier AIP" in machines.aip("c", "deployment", "list").stdout
        for count, name in enumerate("de", 1):
            replicas.append(machines.start(name, "two", **PRODUCTION))
            assert replicas[-1].ask("call('edition')") == "two"
            assert replicas[0].ask("call('add')") == str(count)
            assert "an earlier AIP" in machines.aip("c", "deployment", "environment", "production").stderr
            replicas.pop(0).stop()
        assert machines.aip("c", "deployment", "environment", "production").returncode == 0
        assert "a later version of AIP" in refusal(
            machines, "laptop", "old", program=EMBED, PYTHONPATH=str(checkout)
        )
    staff = "platform.as_user(8, app='shop', role='approver')"
    replicas[0].ask(f"{staff}.decide_approval({staff}.approvals()[0]['id'])")
    until(lambda: machines.paid == [2])
    assert "is a copy" not in replicas[0].log + replicas[1].log
