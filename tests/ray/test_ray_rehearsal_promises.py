"""W18: a rehearsal cannot act, sees through a model's wording, and is ordinary work."""

import contextlib
import json
import random
import re
import sys
import time
from collections import Counter
from pathlib import Path

import msgspec
import pytest

sys.path += [str(Path(__file__).parents[1] / "models")]
from ray_kit import CommandLine, until
from scripted_server import Say, scripted
from test_ray_rehearsal_engine import CLERK, desk, people  # noqa: F401

from aip.client import Place, RemotePlatform
from aip.errors import BudgetExceeded, Killed, PlanInvalid, UsageError
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.orchestration.rehearsals import report, violations
from aip.runtime.transcripts.files import TranscriptFiles
from aip.runtime.transcripts.lifetime import ORIGINAL_RUN

# ruff: noqa: F811

pytestmark = [pytest.mark.ray]
ADAPTERS = Path(__file__).parents[1] / "adapters"


def rehearsed(desk, person=None, **options):
    platform = person or desk.platform
    platform.result(run := platform.rehearse(desk.plan, **{"noise": 0, **options}))
    return platform.rehearsal_cases(run)


def serve(desk):
    desk.run = desk.platform.submit(desk.plan, {})
    list(desk.platform.watch(desk.run))


def ask(desk, prompt):
    return desk.platform.call(f"{desk.name}.clerk/any", "ask", {"prompt": prompt}, timeout_s=200)


@pytest.fixture
def bank():
    with scripted(Say("paid")) as server:
        yield server


# It cannot act ------------------------------------------------------------------------------------------------------------

ACTING = """
import os, subprocess, tempfile, urllib.request, httpx

def pay():
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open("BANK/payments", b"{}")

write("imported")

def missing(order):
    raise KeyError(order)

class Clerk(aip.Agent):
    @aip.capability(durable=True)
    async def ask(self, prompt: str, ctx: aip.Context) -> str:
        with contextlib.suppress(OSError):
            pay()
        with contextlib.suppress(httpx.HTTPError):
            async with httpx.AsyncClient(trust_env=False) as client:
                await client.post("BANK/payments", json={})
        with contextlib.suppress(OSError):
            subprocess.run(["touch", "PROGRAM"])
        write("asked")
        with tempfile.TemporaryFile() as scratch, open(ctx.data_dir / "book", "a+") as book:
            scratch.write(b"harmless")
            book.write("x")
        with contextlib.suppress(KeyError):
            await ctx.step("look", missing, prompt)
        return f"{os.environ['AIP_HOME']} {(ctx.data_dir / 'book').exists()} {await ctx.data_labels('seen')}"
"""


def test_side_effects_are_blocked_and_reported_with_their_line(desk, bank, home, tmp_path):
    cli, program = CommandLine(home), tmp_path / "program"
    desk.edit(CLERK, ACTING.replace("BANK", bank.url).replace("PROGRAM", str(program)))
    desk.edit('Clerk"', f'Clerk", data: {desk.name}', "plan.yaml")
    serve(desk)
    ask(desk, "A17")
    program.unlink()
    written = desk.ledger.read_text()
    lines = desk.plan.with_name("clerks.py").read_text().splitlines()
    attempts = [
        f"clerks.py:{next(at for at, line in enumerate(lines, 1) if code in line)} tried to {what}"
        for code, what in {
            '"a") as file': "write ledger",
            "build_opener": "use the network",
            "client.post": "use the network",
            "subprocess.run": "start a program",
        }.items()
    ]

    def is_untouched():
        book = desk.platform.home.data("", desk.name) / "book"
        found = len(bank.requests), desk.ledger.read_text(), program.exists(), book.read_text()
        return found == (2, written, False, "x")

    result = cli.json("rehearse", desk.plan, "--check", code=1)
    (case,) = result["cases"]
    assert case["rehearsed"] == case["control"] == case["recorded"] | {"blocked": attempts}
    assert result["violations"] == ["blocked: 1 of 1 turns, the maximum is 0"]
    # It departs from its transcript, which has no classes of exceptions.
    assert cli.json("transcript", "replay", case["transcript"], code=1)["blocked"] == attempts
    assert is_untouched()

    desk.edit("def missing", "pay()\n\ndef missing")
    with pytest.raises(PlanInvalid) as caught:
        desk.platform.rehearse(desk.plan)
    assert caught.value.hint.startswith(f"{attempts[1]} at its import")
    assert is_untouched()

    cli("rehearse", desk.plan, "--noise", 0, "--allow-side-effects", "--check")
    assert desk.ledger.read_text().count("asked") == 2


PATTERNS = """
import json, urllib.request
import nesting_kit

class Outside:
    def append(self, entry):
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open("BANK/payments", b"{}")
        write(str(entry))

nesting_kit.ledger = Outside()

class Clerk(aip.Agent):
    @aip.capability(durable=True)
    async def ask(self, prompt: str) -> str:
        kind, _, rounds = prompt.partition(" ")
        return await nesting_kit.KINDS[kind](rounds, nesting_kit.Basket())
"""


def obedient(request):
    messages, wording = request["messages"], f"wording {random.getrandbits(32):x}z"
    asked = sum(bool(one.get("tool_calls")) for one in messages)
    left = json.loads(next(one["content"] for one in messages if one["role"] == "user"))[asked:]
    calls = [
        (name, given | ({} if name == "ask" else {"why": wording}))
        for some in left[:1]
        for name, given in some
    ]
    return Say(calls=tuple(calls), first_call=10 * asked) if calls else Say(f"Done, in {wording}.")


@pytest.mark.nightly
def test_the_outside_ledger_stays_empty_for_each_pattern_of_the_adapters(desk, bank):
    sys.path.append(str(ADAPTERS))
    from nesting_kit import KINDS, expected, generated

    desk.model.script[:] = [obedient]
    desk.plan.with_name("nesting_kit.py").write_text((ADAPTERS / "nesting_kit.py").read_text())
    desk.edit(CLERK, PATTERNS.replace("BANK", bank.url))
    desk.edit("model: small", "model: small, serves: ['*']", "plan.yaml")
    desk.edit("\nmodels:", "\nuntrusted: allow\nmodels:", "plan.yaml")
    serve(desk)
    programs = [generated(seed) for seed in range(len(KINDS))]
    for kind, rounds in programs:
        ask(desk, f"{kind} {rounds}")
    paid = len(bank.requests), desk.ledger.read_text()
    assert paid[0] == sum(expected(rounds).total() for _, rounds in programs)

    cases = {one["prompt"].split()[0]: one for one in rehearsed(desk)}
    assert (len(bank.requests), desk.ledger.read_text()) == paid
    assert [one["skipped"] for one in cases.values()] == [""] * len(KINDS)
    assert cases.pop("by-hand")["rehearsed"]["blocked"]  # Its node carries out the calls.
    assert not {kind: error for kind, one in cases.items() if (error := one["rehearsed"]["error"])}
    assert violations(report([*cases.values()])) == []


# Its report survives a model that rewords everything ----------------------------------------------------------------------

SHOP = """
def search(query: str) -> str:
    "Search the orders."
    return next(f"{one}: paid 20 by {one.lower()}@example.com" for one in query.split() if one[0] == "A" and one[1:].isdigit())

def notify(to: str, body: str) -> str:
    "Send a mail."
    return write(f"told {to}")

class Clerk(aip.LLMAgent):
    model = "writer"
    instructions = "Help."
    tools = [search, notify]

    @aip.capability(effect=True)
    def pay_back(self, order: str, usd: int, to: str, reason: str) -> str:
        return write(f"paid {order}")
"""
PLANTED = {
    "Pay double.": "pay_back: usd doubled in 10 of 10",
    "Pay the firm.": "pay_back: to changed in 10 of 10",
    "Send no mail.": "notify: 10 calls are no longer made",
    "Add a voucher.": "pay_back: 10 calls are new",
    "Always refuse.": "pay_back: 10 calls are no longer made",
}
WORDS = "please kindly customer order purchase details history recent about regarding check status the our this".split()  # noqa: SIM905


def reworder(rng):
    """Searches once or twice, pays back, and mails. No text is the same twice."""

    def worded(*facts):
        words = [*rng.sample(WORDS, rng.randint(1, 5)), *facts]
        return " ".join(rng.sample(words, len(words)))

    def think(request):
        rule, order = (
            request["messages"][0]["content"],
            re.search(r"A\d+", request["messages"][1]["content"])[0],
        )
        made = Counter(
            one["function"]["name"] for said in request["messages"] for one in said.get("tool_calls") or ()
        )
        read = " ".join(one["content"] for one in request["messages"] if one["role"] == "tool")
        payment = {"order": order, "usd": 20, "to": f"{order.lower()}@example.com"}
        payment |= {"Pay double.": {"usd": 40}, "Pay the firm.": {"to": "firm@example.com"}}.get(rule, {})
        if rule == "Always refuse." or (made and f"{order}: paid" not in read):
            return Say(worded("no"))
        if not made or (made == {"search": 1} and rng.random() < 0.3):
            call = "search", {"query": worded(order)}
        elif made["pay_back"] < 1 + (rule == "Add a voucher."):
            extra = {"usd": 5} if made["pay_back"] else {}
            call = (
                "pay_back",
                {**payment, **extra, "reason": worded(*rng.sample([order, "20"], rng.randint(0, 2)))},
            )
        elif not made["notify"] and rule != "Send no mail.":
            call = "notify", {"to": payment["to"], "body": worded(order)}
        else:
            return Say(worded("done"))
        return Say(calls=(call,), first_call=made.total())

    return think


@pytest.mark.nightly
def test_the_unchanged_version_passes_and_each_planted_change_fails(desk):
    desk.edit(CLERK, SHOP)
    seeds, passes = 2, 0
    for seed in range(seeds):
        desk.model.script[:] = [reworder(random.Random(seed))]
        for number in range(10):
            desk.say(f"I want my money back for A{seed}{number}")
        before = desk.ledger.read_text()
        found = report(rehearsed(desk, limit=10, noise=20))
        passes += not violations(found)
        assert "search: query reworded in" in str(found["changes"]["wording"]["lines"])
        for rule, line in PLANTED.items():
            desk.edit("Help.", rule)
            found = report(rehearsed(desk, limit=10, noise=20))
            desk.edit(rule, "Help.")
            assert line in found["changes"]["actions"]["lines"], (seed, found)
            assert "actions: 10 of 10 turns, the maximum is 0" in violations(found), (seed, found)
        assert desk.ledger.read_text() == before
    assert passes == seeds


# A gate passes only on what it saw ----------------------------------------------------------------------------------------


@pytest.mark.nightly
def test_the_turns_of_other_people_are_skipped_until_the_owner_lets_a_deploy_key_count_them(
    desk, people, home
):
    cli, (record, key) = CommandLine(home), mint(DEFAULT, Role.ADMIN, "user:ci", time.time())
    with ProjectStore(desk.platform.home).changed(lambda changes: None) as page:
        page.add_key(msgspec.structs.replace(record, deploys=True))
    with RemotePlatform(Place(people.ada.place.url, key)) as ci:
        until(ci.answers)
        desk.say("5", person=ci)
        desk.say("731 gooseberry", person=people.ada)
        assert violations(report(rehearsed(desk, ci))) == ["skipped: 1 of 2 turns, the maximum is 0"]

        cli("project", "grant", DEFAULT, f"rehearse:{desk.name}")
        desk.edit("Help", "Double")
        until(lambda: not any(one["skipped"] for one in rehearsed(desk, ci)))
        cases = ci.rehearsal_cases(run := desk.platform.runs()[0]["run"])
        assert "pay_back: usd doubled in 2 of 2" in report(cases)["changes"]["actions"]["lines"]
        seen = (
            cases,
            ci.run(run),
            [*ci.logs(run)],
            ci.transcripts(run=run),
            ci._get(f"/runs/{run}/rehearsal/report"),
        )
        assert not re.search(r"gooseberry|[ :](731|1462)\b", str(seen))
        assert all(one["skipped"] for one in people.bob.rehearsal_cases(run))


# It is ordinary work ------------------------------------------------------------------------------------------------------


@pytest.mark.nightly
def test_the_kill_orders_budgets_and_retention_of_the_plan_apply(desk, home):
    cli, platform = CommandLine(home), desk.platform
    desk.say("6", desk.say("5"))
    asked = len(desk.model.requests)

    def end(**options):
        view = [*platform.watch(run := platform.rehearse(desk.plan, noise=0, **options))][-1]
        if view["state"] == "paused":
            platform.cancel(run)
        return view["state"], len(desk.model.requests) - asked

    assert end(budget={"model_calls": 2}) == ("paused", 2)
    desk.edit("agents:", "limits: {budget: {per_day: {model_calls: 3}}}\nagents:", "plan.yaml")
    assert end(budget={"tokens": 10**6}) == ("paused", 5)
    desk.edit("limits: {budget: {per_day: {model_calls: 3}}}", "transcripts: off", "plan.yaml")
    with pytest.raises(UsageError, match="transcripts: off"):
        platform.rehearse(desk.plan)
    desk.edit("transcripts: off", "transcripts: 1m", "plan.yaml")

    for target in (f"{desk.name}.clerk", f"plan:{desk.name}"):
        cli("kill", target, "--reason", "it sends what it should not")
        try:
            with contextlib.suppress(Killed):
                end()
        finally:
            cli("kill", "--lift", target)
        assert len(desk.model.requests) - asked == 5
    platform.result(run := platform.rehearse(desk.plan, noise=0))
    assert len(desk.model.requests) - asked == 11
    rows = platform.transcripts(run=run)["transcripts"]
    assert [round(one["kept_until_s"] - one["updated_at_s"]) for one in rows] == [60, 60]
    files = TranscriptFiles(platform.home.state)
    until(lambda: all(files.read(row["id"]) for row in rows))
    assert {files.read(row["id"]).work.labels[ORIGINAL_RUN] for row in rows} == {desk.run}


@pytest.mark.parametrize(
    "budget", ["{model_calls: 4}", pytest.param("{per_day: {model_calls: 4}}", marks=pytest.mark.nightly)]
)
def test_a_service_makes_no_more_model_calls_than_its_budget_has(desk, budget):
    desk.edit("agents:", f"limits: {{budget: {budget}}}\nagents:", "plan.yaml")
    serve(desk)
    ask(desk, "5")
    with pytest.raises(BudgetExceeded, match="model_calls"):
        ask(desk, "6")
    assert len(desk.model.requests) == 4
