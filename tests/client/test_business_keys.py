"""Work with `once_per` or `ctx.once` happens once on an embedded platform, whoever asks (semantics E15)."""

import json
import os
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
from warm_python import WARM_PYTHON

import aip
from aip.errors import (
    AIPError,
    AlreadyDone,
    ApprovalNeeded,
    EffectInDoubt,
    InvalidPayload,
    NotFound,
    PlanInvalid,
    Sleeping,
    UsageError,
)

APP = Path(__file__).with_name("once_app")
ENDED = ("done", "failed", "refused", "cancelled", "expired")


def until(condition):
    deadline = time.monotonic() + 60
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition has not come true"
        time.sleep(0.05)
    return value


class Office:
    def __init__(self, root: Path) -> None:
        self.root, self.app = root, shutil.copytree(APP, root / "app")
        self.command_line = [WARM_PYTHON, "-m", "aip", "--home", str(root / "home")]
        (root / "ledger").touch()

    def paid(self, order: str) -> list[int]:
        rows = map(json.loads, (self.root / "ledger").read_text().splitlines())
        return [usd for name, usd in rows if name == order]

    def ended(self, id: str) -> dict:
        return until(lambda: (view := self.platform.message(id))["state"] in ENDED and view)

    def approvals(self, order: str) -> list[dict]:
        return [row for row in self.platform.approvals(all=True) if order in json.dumps(row["arguments"])]

    def waits(self, error: type[AIPError], *call) -> str:
        with pytest.raises(error) as raised:
            self.platform.call(*call)
        return raised.value.details["message_id"]

    def refund_for(self, user: str, order: str) -> str:
        """Ask for a refund in a new conversation, and return the turn's id."""
        chat = self.platform.as_user(user, app="shop").chat
        turn = chat.send(order, agent="pm.desk")
        *_, end = chat.events(turn["conversation"], turn["turn"])
        assert end["answer"] == f"receipt for {order}"
        return turn["turn"]

    def command(self, *words: str) -> str:
        done = subprocess.run([*self.command_line, *words], capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def life(self, code: str) -> str:
        """Run the application in a process of its own, and return what it prints."""
        program = f"import aip\nwith aip.embed('plan.yaml', home={str(self.root / 'home')!r}) as platform:\n"
        program += "".join(f"    {line}\n" for line in code.splitlines())
        environment = os.environ | {"ONCE_LEDGER": str(self.root / "ledger")}
        done = subprocess.run(
            [WARM_PYTHON, "-B", "-c", program],
            cwd=self.app,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode in (0, -9), done.stderr
        self.log = done.stderr
        return done.stdout.strip()


@pytest.fixture(scope="module")
def office(tmp_path_factory):
    office = Office(tmp_path_factory.mktemp("once"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ONCE_LEDGER", str(office.root / "ledger"))
        with aip.embed(office.app / "plan.yaml", home=office.root / "home") as office.platform:
            yield office


@pytest.mark.parametrize("capability", ["refund", "by_key"])
def test_clicks_at_the_same_time_and_later_pay_once(office, capability):
    order = f"clicks-{capability}"
    with ThreadPoolExecutor(6) as pool:
        receipts = pool.map(
            lambda _: office.platform.call("pm.till/any", capability, {"order": order, "usd": 10}), range(6)
        )
    sent = office.platform.send("pm.till/any", {"order": order, "usd": 10}, capability)
    assert {*receipts, office.ended(sent)["answer"]} == {f"receipt for {order}"}
    assert office.paid(order) == [10]


def test_one_piece_of_work_may_ask_twice_at_once(office):
    assert (
        office.platform.call("pm.till/any", "by_key_twice", {"order": "twice", "usd": 3})
        == ["receipt for twice"] * 2
    )
    assert office.paid("twice") == [3]


def test_a_default_argument_equals_its_value(office):
    office.platform.call("pm.till/any", "refund", {"order": "default"})
    office.platform.call("pm.till/any", "refund", {"usd": 10, "order": "default"})
    assert office.paid("default") == [10]


@pytest.mark.parametrize("capability", ["refund", "by_key"])
def test_other_arguments_are_refused_and_the_error_names_the_first(office, capability):
    order = f"other-{capability}"
    first = office.platform.send("pm.till/any", {"order": order, "usd": 10}, capability)
    office.ended(first)
    with pytest.raises(AlreadyDone, match=first) as refused:
        office.platform.call("pm.till/any", capability, {"order": order, "usd": 11})
    assert refused.value.details["why"] == "other_arguments"
    assert office.paid(order) == [10]


def test_a_field_of_a_model_can_be_the_key(office):
    office.platform.call("pm.till/any", "nested", {"order": {"id": 7, "usd": 1}})
    with pytest.raises(AlreadyDone):
        office.platform.call("pm.till/any", "nested", {"order": {"id": "7", "usd": 2}})
    assert office.paid("n7") == [1]


def test_an_empty_value_and_a_misplaced_key_are_refused(office):
    with pytest.raises(InvalidPayload, match="once per order"):
        office.platform.call("pm.till/any", "refund", {"order": ""})
    with pytest.raises(UsageError, match=r"only for `ctx\.effect`"):
        office.platform.call("pm.till/any", "misuse")


def test_rent_is_charged_once_and_booked_once(office):
    for month in ("01", "02", "02"):
        assert (
            office.ended(office.platform.send("pm.account/t1", {"month": month}, "collect"))["state"]
            == "done"
        )
    office.platform.call("pm.account/t2", "collect", {"month": "02"})
    assert office.platform.call("pm.account/t1", "show") == 1800
    assert office.paid("t1-02") == office.paid("t2-02") == [900]


def test_an_update_after_the_result_of_other_work_is_refused(office):
    office.platform.call("pm.account/books", "book_refund", {"order": "booked"})
    with pytest.raises(aip.errors.UsageError, match="may be counted twice"):
        office.platform.call("pm.account/books", "book_refund", {"order": "booked"})


def test_another_agents_key_does_not_get_the_first_ones_receipt(office):
    office.platform.call("pm.account/a", "for_month", {"month": "may"})
    with pytest.raises(AlreadyDone):
        office.platform.call("pm.account/b", "for_month", {"month": "may"})
    assert office.paid("may") == [900]


def test_work_that_returns_without_acting_leaves_the_key_free(office):
    (early := office.root / "early-03").touch()
    assert office.platform.call("pm.account/t3", "collect", {"month": "03"}) == "not due yet"
    early.unlink()
    assert office.platform.call("pm.account/t3", "collect", {"month": "03"}) == "receipt for t3-03"


def test_half_done_work_stops_other_requests_until_its_retry_has_ended_it(office):
    (broken := office.root / "broken-04").touch()
    first = office.platform.send("pm.account/t4", {"month": "04"}, "collect")
    assert office.ended(first)["state"] == "failed"
    broken.unlink()
    with pytest.raises(AlreadyDone, match=first) as refused:
        office.platform.call("pm.account/t4", "collect", {"month": "04"})
    assert refused.value.details["why"] == "half_done"
    assert office.platform.business_key("account.collect", "t4", "04")["state"] == "half done"
    office.platform.retry_message(first)
    until(lambda: office.platform.business_key("account.collect", "t4", "04")["state"] == "done")
    assert office.platform.call("pm.account/t4", "collect", {"month": "04"}) == "receipt for t4-04"
    assert (office.paid("t4-04"), office.platform.call("pm.account/t4", "show")) == ([900], 900)


@pytest.mark.parametrize("is_approved", [True, False])
@pytest.mark.parametrize("is_durable", [True, False])
def test_a_second_request_waits_for_the_approval_of_the_first(office, is_approved, is_durable):
    order = f"wait-{is_approved}-{is_durable}"
    call = "pm.till/any", "approved", {"order": order, "usd": 500}
    call = (f"pm.account/{order}", "return_deposit") if is_durable else call
    first, second = office.waits(ApprovalNeeded, *call), office.waits(Sleeping, *call)
    (row,) = office.approvals(order)
    office.platform.decide_approval(row["id"], is_approved)
    if not is_approved:
        (row,) = until(lambda: [row for row in office.approvals(order) if row["message"] == second])
        office.platform.decide_approval(row["id"])
    assert office.ended(second)["answer"] == f"receipt for {order}"
    assert (office.ended(first)["state"] == "done") == is_approved
    assert (office.paid(order), office.approvals(order)) == ([500], [])
    assert office.platform.call(f"pm.account/{order}", "show") == -500 * is_durable


def test_a_request_right_after_a_denial_asks_for_its_own_approval(office):
    call = "pm.till/any", "approved", {"order": "denied", "usd": 5}
    office.waits(ApprovalNeeded, *call)
    office.platform.decide_approval(office.approvals("denied")[0]["id"], False)
    office.waits(ApprovalNeeded, *call)


def test_two_calls_of_one_piece_of_work_need_one_approval(office):
    id = office.waits(ApprovalNeeded, "pm.account/x", "ask_twice", {"order": "parallel"})
    (row,) = office.approvals("parallel")
    office.platform.decide_approval(row["id"])
    assert office.ended(id)["answer"] == ["receipt for parallel"] * 2
    assert office.paid("parallel") == [5]


def test_an_approver_may_correct_the_amount_but_not_the_key(office):
    id = office.waits(ApprovalNeeded, "pm.till/any", "approved", {"order": "fixed", "usd": 5})
    office.platform.decide_approval(
        office.approvals("fixed")[0]["id"], arguments={"order": "fixed-2", "usd": 5}
    )
    (row,) = until(
        lambda: [row for row in office.approvals("fixed") if "cannot be corrected" in row["question"]]
    )
    office.platform.decide_approval(row["id"], arguments={"order": "fixed", "usd": 4})
    assert office.ended(id)["state"] == "done"
    assert (office.paid("fixed"), office.paid("fixed-2")) == ([4], [])


def test_replicas_of_a_batch_and_a_later_run_share_the_keys_of_a_service(office):
    first = office.waits(ApprovalNeeded, "pm.till/any", "approved", {"order": "b1", "usd": 5})
    run = office.platform.submit(office.app / "batch.yaml", {"orders": ["b1", "b2", "b2"]})
    for order in ("b1", "b2"):
        (row,) = until(lambda order=order: office.approvals(f'"{order}"'))
        office.platform.decide_approval(row["id"])
    until(lambda: office.platform.run(run)["finished_at_s"])
    again = office.platform.submit(office.app / "batch.yaml", {"orders": ["b2"]})
    until(lambda: office.platform.run(again)["finished_at_s"])
    assert (
        office.platform.result(again)["receipts"]
        == office.platform.result(run)["receipts"][2:]
        == ["receipt for b2"]
    )
    assert (office.ended(first)["state"], office.paid("b1"), office.paid("b2")) == ("done", [5], [5])


def test_a_task_may_not_undo_work_that_keeps_its_key(office):
    undo = "    compensate: {agent: till, capability: transfer, with: {order: A, usd: -5}}\n    for_each:"
    (plan := office.app / "saga.yaml").write_text(
        (APP / "batch.yaml").read_text().replace("    for_each:", undo)
    )
    with pytest.raises(PlanInvalid, match="would skip undone work"):
        office.platform.submit(plan, {"orders": ["A"]})
    plan.write_text(plan.read_text().replace("capability: approved", "capability: by_key"))
    run = office.platform.submit(plan, {"orders": ["A"]})
    view = until(lambda: (view := office.platform.run(run))["finished_at_s"] and view)
    assert "would skip undone work" in json.dumps(view["tasks"]["refund"]["error"])
    assert not office.paid("A")


def test_a_certain_failure_frees_the_key(office):
    (office.root / "fault-declined").write_text("declined")
    with pytest.raises(aip.EffectFailed):
        office.platform.call("pm.till/any", "refund", {"order": "declined", "usd": 1})
    office.platform.call("pm.till/any", "refund", {"order": "declined", "usd": 2})
    assert office.paid("declined") == [2]


@pytest.mark.parametrize("has_happened", [True, False])
def test_the_request_after_an_error_waits_for_a_person(office, has_happened):
    call = "pm.till/any", "refund", {"order": (order := f"raises-{has_happened}")}
    (office.root / f"fault-{order}").write_text("raises")
    with pytest.raises(aip.AgentFailed):
        office.platform.call(*call)
    second = office.waits(EffectInDoubt, *call)
    with pytest.raises(UsageError, match="in doubt"):
        office.platform.release_business_key("till.refund", order)
    doubt = office.platform.business_key("till.refund", order)["doubt"]
    office.platform.resolve_effect(doubt, has_happened, "entered" if has_happened else None)
    assert office.ended(second)["answer"] == ("entered" if has_happened else f"receipt for {order}")
    assert len(office.paid(order)) == 2 - has_happened


def test_a_released_key_lets_the_next_request_act_and_is_audited(office):
    turn = office.refund_for("ada", "released")
    view = office.platform.release_business_key("till.refund", "released", comment="returned by the bank")
    assert (view["state"], view["work"], view["has_result"]) == ("done", f"the message {turn}", True)
    assert "ada" in view["person"]
    with pytest.raises(NotFound):
        office.platform.business_key("till.refund", "released")
    for _ in range(2):
        office.platform.call("pm.till/any", "refund", {"order": "released", "usd": 11})
    assert office.paid("released") == [10, 11]
    assert office.command("effects", "holder", "till.refund", "released").splitlines()[1].startswith("done")
    assert "once.released" in office.command("audit", "tail", "-n", "200")


@pytest.mark.parametrize("capability", ["refund", "by_key"])
def test_the_work_that_has_paid_keeps_its_result_after_a_release(office, capability):
    call = "pm.till/any", capability, {"order": (order := f"again-{capability}"), "usd": 10}
    for key, paid in (("first", [10]), ("second", [10, 10])):
        office.platform.call(*call, idempotency_key=key)
        office.platform.release_business_key("till.refund" if capability == "refund" else "till.pay", order)
        for repeated in {"first", key}:
            assert office.platform.call(*call, idempotency_key=repeated) == f"receipt for {order}"
        assert office.paid(order) == paid


def test_a_key_whose_holder_waits_is_not_released(office):
    id = office.waits(ApprovalNeeded, "pm.till/any", "approved", {"order": "kept", "usd": 5})
    with pytest.raises(UsageError, match="while it is waiting"):
        office.platform.release_business_key("till.approved", "kept")
    office.platform.cancel_message(id)
    assert office.platform.release_business_key("till.approved", "kept")["state"] == "claimed"


def test_a_half_done_call_is_finished_under_the_key_that_its_holder_shows(office):
    (broken := office.root / "broken-06").touch()
    call = "pm.account/t6", "collect", {"month": "06"}
    with pytest.raises(UsageError):
        office.platform.call(*call)
    broken.unlink()
    with pytest.raises(AlreadyDone) as refused:
        office.platform.call(*call)
    assert "aip effects holder account.collect" in refused.value.hint
    key = office.platform.business_key("account.collect", "t6", "06")["idempotency_key"]
    office.platform.call(*call, idempotency_key=key)
    assert (office.paid("t6-06"), office.platform.call("pm.account/t6", "show")) == ([900], 900)


def test_the_conversations_of_one_person_have_one_agent_key(office):
    for user in ("ada", "ada", "bob"):
        office.refund_for(user, "voucher")
    assert office.paid("voucher") == [5, 5]


def test_erasure_removes_the_result_and_keeps_the_protection(office):
    for person in ("eve", "bob"):
        office.refund_for(person, f"of-{person}")
    office.command("agents", "erase", "user:app/shop/eve")
    with pytest.raises(AlreadyDone) as refused:
        office.platform.call("pm.till/any", "refund", {"order": "of-eve"})
    assert refused.value.details["why"] == "result_gone"
    assert office.platform.business_key("till.refund", "of-eve")["person"] == ""
    assert office.platform.call("pm.till/any", "refund", {"order": "of-bob"}) == "receipt for of-bob"
    assert office.paid("of-eve") == [10]


ASK = """
try:
    print(platform.call({call}))
except aip.AIPError as error:
    print(error.code)
"""


def test_a_crash_holds_the_next_request_until_a_person_has_resolved_it(tmp_path):
    office, call = Office(tmp_path), ASK.format(call="'pm.till/any', 'refund', {'order': 'x'}")
    (tmp_path / "fault-x").write_text("killed")
    assert office.life(call) == ""
    resolve = "platform.resolve_effect(platform.business_key('till.refund', 'x')['doubt'], True, 'entered')"
    assert office.life(call + resolve + call).split() == ["effect.in_doubt", "entered"]
    assert office.paid("x") == [10]


def test_a_release_with_a_renamed_class_keeps_its_keys(tmp_path):
    office, call = Office(tmp_path), ASK.format(call="'pm.till/any', 'refund', {'order': 'x'}")
    office.life(call)
    for file in (office.app / "landlord.py", office.app / "plan.yaml"):
        file.write_text(file.read_text().replace("Till", "Cashier"))
    assert office.life(call) == "receipt for x"
    assert office.paid("x") == [10]


def test_an_effect_under_an_older_key_is_found_after_its_capability_gets_once_per(tmp_path):
    office, source = Office(tmp_path), (APP / "landlord.py").read_text()
    (office.app / "landlord.py").write_text(source.replace('effect=True, once_per="order")', "effect=True)"))
    call = "'pm.till/any', 'refund', {'order': 'x'}"
    office.life(keyed := ASK.format(call=f"{call}, idempotency_key='k'"))
    (office.app / "landlord.py").write_text(source)
    assert office.life(keyed + ASK.format(call=call)).splitlines() == ["receipt for x"] * 2
    assert office.paid("x") == [10]


@pytest.mark.matrix(first=1)
@pytest.mark.parametrize("older", ["order", "ctx.key(order, across_runs=True)"])
def test_an_effect_under_an_older_key_of_the_same_value_is_found_by_ctx_once(tmp_path, older):
    office, source = Office(tmp_path), (APP / "landlord.py").read_text()
    (office.app / "landlord.py").write_text(source.replace("key=ctx.once(order)", f"key={older}"))
    office.life(call := ASK.format(call="'pm.till/any', 'by_key', {'order': 'x 1', 'usd': 10}"))
    (office.app / "landlord.py").write_text(source)
    assert office.life(call) == "receipt for x 1"
    assert office.paid("x 1") == [10]


UNTIL_ENDED = f"""
while (view := platform.message(id))['state'] not in {ENDED}:
    assert view['state'] != 'scheduled'
print(view.get('answer') or view['error']['code'])
"""
KEYED_CALL = ASK.format(call="'pm.account/t7', 'collect', {'month': '07'}, idempotency_key='july'")
# How each carrier asks for the first time, and how it is retried.
RETRIES = {
    "message": (
        "id = platform.send('pm.account/t7', {'month': '07'}, 'collect')" + UNTIL_ENDED,
        "id = platform.retry_message(platform.messages('failed')[0]['message'])['message']" + UNTIL_ENDED,
    ),
    "call": (KEYED_CALL, KEYED_CALL),
}
MEANWHILE = {
    "end of the service": "platform.cancel(run := platform.runs()[0]['run']); list(platform.watch(run))",
    "restart": "pass",
    "release": "print('EDITION = 2', file=open('landlord.py', 'a'), flush=True)",
}


@pytest.mark.matrix(first=1)
@pytest.mark.parametrize("meanwhile", MEANWHILE)
@pytest.mark.parametrize("carrier", RETRIES)
def test_a_retry_of_half_done_work_ends_and_does_not_wait_for_its_own_key(tmp_path, carrier, meanwhile):
    office, (first, again) = Office(tmp_path), RETRIES[carrier]
    (tmp_path / "broken-07").touch()
    assert office.life(first + MEANWHILE[meanwhile]) == UsageError.code
    (tmp_path / "broken-07").unlink()
    end = office.life(again + "platform.release_business_key('account.collect', 't7', '07')")
    assert end == (AlreadyDone.code if meanwhile == "end of the service" else "receipt for t7-07")
    assert office.paid("t7-07") == [900]


@pytest.mark.parametrize("is_fresh", [True, False])
@pytest.mark.parametrize("carrier", ["message", "task"])
def test_only_a_retry_that_keeps_its_records_finishes_half_done_work(office, carrier, is_fresh):
    platform, arguments = office.platform, {"month": (month := f"{carrier}-{is_fresh}")}
    (broken := office.root / f"broken-{month}").touch()
    if carrier == "message":
        office.ended(first := platform.send("pm.account/t9", arguments, "collect"))
        broken.unlink()
        end = office.ended(platform.retry_message(first, fresh=is_fresh)["message"])
    else:
        task = {"agent": "account", "capability": "collect", "with": arguments}
        agents = {"account": {"use": "landlord:Account", "key": "t9"}}
        plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": "rent"}}
        (file := office.app / "rent.json").write_text(
            json.dumps(plan | {"agents": agents, "tasks": {"pay": task}})
        )
        run = platform.submit(file, {})
        until(lambda: platform.run(run)["finished_at_s"])
        broken.unlink()
        platform.retry(run, "pay", fresh=is_fresh)
        end = until(lambda: (view := platform.run(run))["finished_at_s"] and view["tasks"]["pay"])
    assert (end.get("error") or {}).get("code") == (AlreadyDone.code if is_fresh else None)
    assert (office.root / "ledger").read_text().count(month) == 1


def test_work_is_held_if_its_once_per_is_removed_after_a_crash(tmp_path):
    office, source = Office(tmp_path), (APP / "landlord.py").read_text()
    call = ASK.format(call="'pm.till/any', 'refund', {'order': 'x'}, idempotency_key='k'")
    (tmp_path / "fault-x").write_text("killed")
    office.life(call)
    (office.app / "landlord.py").write_text(source.replace('effect=True, once_per="order")', "effect=True)"))
    assert office.life(call) == "effect.in_doubt"
    assert office.paid("x") == [10]


WIRES = """
apiVersion: aip/v3
kind: Plan
metadata: {{name: wires}}
untrusted: allow
inputs:
  wires: {{type: array}}
tools:
  bank: {{command: [python, bank_server.py, {ledger}], allow: ["*"], once_per: {{{once_per}}}}}
tasks:
  wire:
    agent: tools.bank
    capability: wire_money
    for_each: "${{{{ inputs.wires }}}}"
    with: {{order: "${{{{ item[0] }}}}", usd: "${{{{ item[1] }}}}"}}
    retry: {{attempts: 1}}
"""


def test_the_tool_of_an_mcp_server_happens_once_in_all_runs(office):
    def error_of(wires: list, once_per: str = "wireMoney: order") -> str:
        (plan := office.app / "wires.yaml").write_text(
            WIRES.format(ledger=office.root / "ledger", once_per=once_per)
        )
        run = office.platform.submit(plan, {"wires": wires})
        view = until(lambda: (view := office.platform.run(run))["finished_at_s"] and view)
        return json.dumps(view["tasks"]["wire"]["error"] or view["error"] or "").strip('"')

    assert error_of([[1, 10], [1, 10], [2, 10]]) == error_of([[2, 10]]) == ""
    assert "bank.wire_money happens once for 2" in error_of([[2, 11]])
    assert "once per order_id" in error_of([[3, 10]], "wire_money: order_id")
    assert [office.paid(f"wire-{order}") for order in (1, 2, 3)] == [[10], [10], []]


@pytest.mark.matrix(first=1)
@pytest.mark.parametrize(
    "call", ["'pm.till/any', 'refund', {'order': 't1-05'}", "'pm.account/t1', 'collect', {'month': '05'}"]
)
def test_a_restore_keeps_the_keys_of_its_backup_and_of_the_newer_audit_log(tmp_path, call):
    office, backup = Office(tmp_path), str(tmp_path / "backup.tar.gz")
    office.life(before := ASK.format(call="'pm.till/any', 'refund', {'order': 'early'}"))
    office.command("backup", backup)
    office.life(after := ASK.format(call=call))
    (tmp_path / "home").rename(tmp_path / "lost")
    office.command("restore", backup)
    office.command("restored", "settle", "--without-log")  # The log turns up later.
    words = [*office.command_line, "restored", "settle", str(tmp_path / "lost")]
    settle = f"import subprocess; subprocess.run({words}, stdout=2)"
    first, second = office.life(settle + before + after).splitlines()
    assert (first, second) == (
        "receipt for early",
        "effect.in_doubt" if "refund" in call else "refused.already_done",
    )
    assert len(office.paid("early") + office.paid("t1-05")) == 2


def test_a_new_key_or_value_has_a_limit_and_a_stored_one_is_still_found(office, monkeypatch):
    def uses(text):
        """Use `text` as the value of business keys, and as the key of an effect, of durable work and of a message."""
        call, till = partial(office.platform.call, "pm.till/any"), "pm.till/any"
        twice = {"order": f"long-{text[0]}", "usd": 1}
        return [
            lambda: call("by_initial", {"order": text}),
            lambda: call("once_by_initial", {"order": f"{text}!"}),
            lambda: call("keyed", {"order": f"keyed-{text[0]}"}, idempotency_key=text),
            lambda: call("by_key_twice", twice, idempotency_key=f"{text}-durable"),
            lambda: office.platform.send(till, twice, "by_key", idempotency_key=f"{text}-sent"),
        ]

    with monkeypatch.context() as unlimited:
        for module in ("runtime.durable.key_spellings", "runtime.turns.handling", "messaging.message_limits"):
            unlimited.setattr(f"aip.{module}.KEY_CHARS_MAX", 10**6)
        answers = [use() for use in uses("a" * 3_000)]
    assert [use() for use in uses("a" * 3_000)] == answers
    for use in uses("b" * 3_000) * 2:
        with pytest.raises(AIPError, match="is too long"):
            use()
    orders = "initial-a", "once-a", "keyed-a", "long-a", "initial-b", "once-b", "keyed-b", "long-b"
    assert [len(office.paid(order)) for order in orders] == [1] * 4 + [0] * 4
