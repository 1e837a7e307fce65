"""W17: an approver corrects the arguments of a call."""

from typing import Annotated, Any

import pytest
from hypothesis import given, strategies as st
from pydantic import AfterValidator, SecretStr

import aip
from aip.errors import ApprovalDenied, InvalidPayload, UsageError
from aip.runtime.guard import approval
from aip.runtime.guard.correction import correct, corrections
from aip.runtime.waits import WaitRequest
from aip.testing import ScriptedModel, platform, tool_call
from aip.testing.local_platform import CREDENTIALS

RULES = """
rules:
  - {name: huge, capability: pay, when: args.usd > 5000, then: deny}
  - {name: large, capability: pay, when: args.usd > 500, then: approval, approvers: user:cfo, exclude_requester: true}
"""
paid: list[Any] = []


def lucky(usd: int) -> int:
    if usd == 13:
        raise ValueError("unlucky")
    return usd


class Payer(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, approval=aip.Approval("user:ada", when="usd > 50"))
    async def pay(self, usd: Annotated[int, AfterValidator(lucky)], to: str = "shop") -> str:
        paid.append((usd, to))
        return "paid"

    @aip.capability(approval=aip.Approval("user:ada"))
    async def upload(self, name: str, data: bytes, token: SecretStr) -> None:
        paid.append((name, data, token.get_secret_value()))


@pytest.fixture
def deciding(tmp_path):
    paid.clear()
    (tmp_path / "rules.yaml").write_text(RULES)

    def start(*decisions, model=None):
        left = list(decisions)
        return platform(
            Payer, model or ScriptedModel("writer"), policy=tmp_path, approver=lambda _: left.pop(0)
        )

    return start


@pytest.mark.parametrize(
    ("usd", "decisions", "shown", "result"),
    [
        (80, [{"usd": 40}], "ada 80", (40, "shop")),
        (80, [{"usd": 70, "to": "x"}], "ada 80", (70, "x")),
        (80, [{"usd": 80.0, "to": "bank"}], "ada 80", (80, "bank")),
        (80, [{"usd": 600}, True], "ada 80, cfo 600", (600, "shop")),
        (600, [True, {"usd": 700}, True], "cfo 600, ada 600, cfo 700", (700, "shop")),
        (600, [{"usd": 60}, {"usd": 60, "to": "x"}], "cfo 600, ada 60", (60, "x")),
        (80, [{"usd": 13}, {"usd": 6000}, {"usd": 14}], "ada 80, ada 80, ada 80", (14, "shop")),
        (80, [{"usd": 13}, True], "ada 80, ada 80", (80, "bank")),
    ],
)
async def test_the_call_runs_once_as_all_its_approvers_have_seen_it(deciding, usd, decisions, shown, result):
    async with deciding(*decisions) as p:
        await p.call("payer/a", "pay", usd=usd, to="bank")
    assert paid == [result]
    assert ", ".join(f"{one.approvers[0][5:]} {one.arguments['usd']}" for one in p.approvals) == shown
    for one in p.approvals:
        assert (one.rule, one.excluded) in (("", ""), ("rules.large", CREDENTIALS.owner))


async def test_a_refused_correction_does_not_approve_the_original(deciding):
    async with deciding({"usd": 13}, False) as p:
        with pytest.raises(ApprovalDenied):
            await p.call("payer/a", "pay", usd=80)
    assert not paid
    assert "unlucky" in p.approvals[1].question


@pytest.mark.parametrize(
    "bad",
    [
        {},
        {"usd": "many"},
        {"usd": 1, "usb": 2},
        {"usd": float("nan")},
        {"usd": 1, "to": "x" * 20_000},
        {"usd": 1, "to": "\ud800"},
        {"usd": 10**30},
    ],
)
async def test_invalid_arguments_are_refused_with_the_decision(deciding, bad):
    async with deciding(bad) as p:
        with pytest.raises(InvalidPayload):
            await p.call("payer/a", "pay", usd=80)
    assert not paid


async def test_bytes_and_secrets_stay_as_they_were_sent(deciding):
    shown = {"name": "b", "data": "AAE=", "token": "*" * 10}
    async with deciding({**shown, "data": "AAI="}, shown) as p:
        await p.call("payer/a", "upload", name="a", data=b"\0\1", token="key")
    assert paid == [("b", b"\0\1", "key")]


async def test_the_model_reads_which_of_its_calls_was_corrected(deciding):
    model = ScriptedModel("writer", [tool_call("pay", usd=80), tool_call("pay", usd=90)], "done")
    async with deciding({"usd": 13}, {"usd": 9, "to": "shop"}, True, model=model) as p:
        await p.call("payer/a", "ask", prompt="pay")
    assert sorted(paid) == [(9, "shop"), (80, "shop")]
    note = f"[{CREDENTIALS.owner} corrected the arguments of pay when approving it: usd = 9]"
    assert [one["content"] for one in model.requests[-1]["messages"][-2:]] == ["paid", f"paid\n{note}"]


ASKED = WaitRequest(
    run="",
    digest="d" * 40,
    question="",
    approvers=("user:ada",),
    call="c",
    takes={"additionalProperties": True},
    pieces=('{"old": []}',),
)


@given(
    st.dictionaries(st.text(), st.text() | st.floats(allow_nan=False, allow_infinity=False) | st.none()),
    st.text(),
)
def test_any_correction_survives_the_label_and_approves_only_itself(arguments, comment):
    label = approval.label(correct(ASKED, arguments, True, "user:ada", comment).grants("user:ada"))
    grants = approval.Grants.in_labels({approval.APPROVED: label})
    (read,) = corrections(grants)
    assert read.applied(ASKED.arguments) == arguments
    assert grants.approvers(read.mark(ASKED.approvers, "")) == ("user:ada",)
    assert grants.approvers(ASKED.digest) == grants.approvers(read.reopened) == ()


@pytest.mark.parametrize(("asked", "approves"), [(ASKED, False), (None, True)])
def test_denials_and_gates_take_no_arguments(asked, approves):
    with pytest.raises(UsageError):
        correct(asked, {}, approves, "user:ada", "")
