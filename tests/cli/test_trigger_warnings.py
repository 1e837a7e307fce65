"""`aip plan check` warns of schedules and triggers that do something else than they seem to."""

import json

import pytest

TASKS = "{apiVersion: aip/v3, kind: Plan, metadata: {name: job}, tasks: {t: {gate: {question: Go?}}}}"
SERVICE = {
    "apiVersion": "aip/v3",
    "kind": "Plan",
    "metadata": {"name": "desk"},
    "agents": {"a": {"use": "m:A"}},
}
FORM = {"header": "Sig", "signed": "{sorted_form}", "id": "digest"}


@pytest.fixture
def warnings(typed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "job.yaml").write_text(TASKS)

    def of(**parts):
        (tmp_path / "plan.yaml").write_text(json.dumps(SERVICE | parts))
        result = typed("plan check plan.yaml --no-code -o json")
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)["warnings"]

    return of


@pytest.mark.parametrize(
    ("cron", "warns"),
    [
        ("0 9 1-7 * MON", True),
        ("0 9 13 * 5", True),
        ("0 9 */2 * 1", False),
        ("0 9 1 * *", False),
        ("0 9 * * 1#1", False),
        ("0 9 * * 5L", False),
    ],
)
def test_a_cron_expression_with_both_day_fields_gets_a_warning(warnings, cron, warns):
    found = warnings(
        triggers={"t": {"cron": cron, "agent": "a"}}, schedules={"s": {"cron": cron, "plan": "job.yaml"}}
    )
    said = [warning["message"].split()[0] for warning in found if warning["code"] == "check.cron"]
    assert said == ["triggers.t.cron", "schedules.s.cron"] * warns


@pytest.mark.parametrize(
    ("trigger", "cure"),
    [
        ({"webhook": "github", "events": ["repository_dispatch.nightly"]}, {"repeats": "same_id"}),
        ({"webhook": "github", "events": ["workflow_dispatch"]}, {"repeats": "same_body"}),
        (
            {"webhook": FORM},
            {"webhook": FORM | {"answer": {"content_type": "text/xml", "body": "<Response/>"}}},
        ),
    ],
)
def test_a_webhook_that_leaves_its_senders_need_open_gets_a_warning(warnings, trigger, cure):
    trigger |= {"secret": "secret:HOOK", "agent": "a"}
    assert [warning["code"] for warning in warnings(triggers={"t": trigger})] == ["check.trigger"]
    assert warnings(triggers={"t": trigger | cure}) == []
