"""Failed and waiting work is redone from a read, and a release finds the work that its fix may finish (W38)."""

import json
import sys
import time
from pathlib import Path

import pytest
from click.testing import CliRunner
from embedded_workers import EMBED, PLAN, Worker, release, start, until, write  # noqa: F401 - a fixture

sys.path.append(str(Path(__file__).parents[1] / "models"))
from scripted_server import Say, scripted

import aip
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import NotFound, UsageError

# ruff: noqa: F811 - the tests' parameter `start` is the imported fixture

DESK = """
import asyncio
import json
from decimal import Decimal
from pathlib import Path

import aip
from edition import NAME
from pydantic import BaseModel, Field

WORLD = Path("../world")
ASK = aip.Approval("role:operator", exclude_requester=False)

def book(*words):
    with open("../ledger", "a") as ledger:
        print(*words, file=ledger)

def look_up(id: str):
    book("read", id)
    return json.loads((WORLD / id).read_text())

class Price(BaseModel):
    usd: Decimal = Field(ge=0)

def price(id: str) -> Price | None:
    return None if (usd := look_up(id)) is None else Price(usd=usd)

def pay(id: str, usd):
    book("pay", id, usd)

async def read_mail(ctx: aip.Context, id: str) -> int:
    if (usd := look_up(id)) > 50:
        await ctx.data_labels("untrusted")
    return usd

async def slowly(id: str):
    await asyncio.sleep(0 if look_up(id) else 600)
    return "read"

class Desk(aip.Agent):
    reentrant = True

    @aip.capability(effect=True, approval=ASK)
    async def payout(self, id: str, usd: int) -> None:
        pay(id, usd)

    @aip.capability(effect=True, approval=ASK, once_per="id")
    async def payout_once(self, id: str, usd: int) -> None:
        pay(id, usd)

    @aip.capability(durable=True)
    async def claim(self, id: str, ctx: aip.Context) -> int:
        usd = await ctx.step("amount", look_up, id)
        await ctx.call("desk/till", "payout_once" if id == "once" else "payout", {"id": id, "usd": usd})
        return usd

    @aip.capability(durable=True)
    async def ruled(self, id: str, ctx: aip.Context) -> None:
        usd = await ctx.step("amount", look_up, id)
        await ctx.effect("wire", pay, id, usd, key=ctx.key(id))
        await ctx.question("Noted?", bool, name="noted")

    @aip.capability(durable=True)
    async def order(self, id: str, ctx: aip.Context) -> str:
        await ctx.step("before", book, "before", id)
        usd = await ctx.step("amount", look_up, id)
        await ctx.uuid()
        await ctx.effect("hold", book, "hold", id)
        await ctx.effect("ticket", len, str(await ctx.uuid()))
        note = await ctx.step("note", look_up, id)
        await ctx.wait_for_event(f"go:{id}")
        await ctx.effect("pay", pay, id, usd)
        return f"{usd} {note}"

    @aip.capability(durable=True)
    async def priced(self, id: str, ctx: aip.Context) -> str:
        found = await ctx.step("price", price, id)
        if found is None or found.usd > 100:
            raise aip.errors.InvalidPayload("no such price")
        return repr(found)

    @aip.capability(durable=True)
    async def judge(self, id: str, ctx: aip.Context) -> int:
        return await ctx.step("verdict", look_up, id)

    @aip.capability
    async def score(self, id: str, usd: int, ctx: aip.Context) -> int:
        if usd % 13 == 0:
            await ctx.effect("fee", pay, id, usd)
        return usd

    @aip.capability
    async def noted(self, id: str, ctx: aip.Context) -> int:
        usd = look_up(id)
        await ctx.effect("hold", book, "hold", id)
        return usd

    @aip.capability(durable=True)
    async def after_a_note(self, id: str, ctx: aip.Context) -> None:
        await ctx.call("desk/till", "payout", {"id": id, "usd": await ctx.call("desk/judge", "noted", {"id": id})})

    @aip.capability(durable=True)
    async def triaged(self, id: str, ctx: aip.Context) -> None:
        usd = await ctx.call("desk/judge", "judge", {"id": id})
        usd = await ctx.call("desk/judge", "score", {"id": id, "usd": usd})
        await ctx.call("desk/till", "payout", {"id": id, "usd": usd})

    @aip.capability(durable=True)
    async def relayed(self, id: str, ctx: aip.Context) -> None:
        await ctx.call("desk/inner", "claim", {"id": id})

    @aip.capability(durable=True)
    async def impatient(self, id: str, ctx: aip.Context) -> str:
        try:
            async with asyncio.timeout(0.05 if look_up(id) == 0 else 600):
                return await ctx.step("slow", slowly, id)
        except TimeoutError:
            raise aip.errors.InvalidPayload("too slow") from None

    @aip.capability(durable=True)
    async def mailed(self, id: str, ctx: aip.Context) -> None:
        await ctx.effect("pay", pay, id, await ctx.step("amount", read_mail, ctx, id))

    @aip.capability(durable=True)
    async def buggy(self, id: str, ctx: aip.Context) -> None:
        await ctx.effect("hold", book, "hold", id)
        if NAME != "fixed":
            raise aip.errors.InvalidPayload("a bug")
        await ctx.effect("pay", pay, id, 1)

    @aip.capability(durable=True)
    async def advised(self, id: str, ctx: aip.Context) -> None:
        usd = await ctx.call("triage", "ask", {"prompt": f"judge {id}"})
        await ctx.call("desk/till", "payout", {"id": id, "usd": int(usd)})

class Triage(aip.LLMAgent):
    model = "writer"

    @aip.capability
    async def tariff(self, id: str) -> int:
        return look_up(id)

    @aip.capability(effect=True, approval=ASK)
    async def refund(self, id: str, usd: int) -> str:
        pay(id, usd)
        return "refunded"
"""
RULES = (
    "rules: {runtime_tools: [wire], rules: [{capability: wire, then: approval, exclude_requester: false}]}\n"
)
TASK = "tasks:\n  work: {agent: desk, capability: %s, for_each: %s, with: {id: '${{ item }}'}}\n"


def answer(request):
    """Look the tariff up, and then answer with it if asked to judge, or else refund it."""
    messages = request["messages"]
    verb, id = next(message["content"] for message in reversed(messages) if message["role"] == "user").split()
    if messages[-1]["role"] == "user":
        return Say(calls=(("tariff", {"id": id}),))
    if verb == "judge" or not (usd := messages[-1]["content"]).isdecimal():
        return Say(messages[-1]["content"])
    return Say(calls=(("refund", {"id": id, "usd": int(usd)}),), first_call=1)


class Shop:
    """An application whose look-ups read files, and whose reads and acts go into a ledger."""

    def __init__(self, root, start):
        self.root, self._start, self.worker = root, start, None
        self.folder = write(release(root / "app", "old"), {"desk.py": DESK})
        write(root, {"ledger": ""})

    def deploy(self, edition="old", keys=""):
        if self.worker:
            self.platform.close()
            self.worker.kill()
        write(self.folder, {"edition.py": f"NAME = {edition!r}", "plan.yaml": PLAN + keys + RULES})
        self.worker = self._start(self.folder)
        assert self.worker.is_ready, self.worker.log
        self.platform = aip.connect(self.root / "home")
        return self

    def __getattr__(self, name):
        return getattr(self.platform, name)

    def says(self, id, value):
        write(self.root, {f"world/{id}": json.dumps(value)})

    def acts(self, id, kinds=("hold", "pay")):
        rows = map(str.split, (self.root / "ledger").read_text().splitlines())
        return [" ".join((kind, *rest)) for kind, of, *rest in rows if of == id and kind in kinds]

    def sent(self, capability, id, value, state):
        self.says(id, value)
        return self.reaches(self.send(f"help.desk/{id}", {"id": id}, capability), state)

    def reaches(self, id, state):
        view = until(lambda: (view := self.message(id))["state"] not in ("accepted", "working") and view)
        assert view["state"] == state, view["error"]
        return id

    def asked(self, work, usd="", besides=""):
        """Wait until the only approval of a message or run is for this amount, and is not `besides`. Return its id."""

        def only():
            rows = [row for row in self.approvals(kinds=["approval"]) if work in (row["message"], row["run"])]
            is_new = len(rows) == 1 and rows[0]["id"] != besides
            return is_new and str(usd) in json.dumps(rows[0]["arguments"]) and rows[0]["id"]

        return until(only)

    def redone(self, step, id, **options):
        (item,) = self.redo_messages(step, [id], **options)["items"]
        assert item["done"], item["error"]
        return item

    def refusal(self, step, id, **options):
        (item,) = self.redo_messages(step, [id], **options)["items"]
        assert not item["done"]
        return item["error"]

    def command(self, *words):
        return CliRunner().invoke(command_line, words, obj=Session(home=self.platform.home))


@pytest.fixture
def own_shop(tmp_path, start):
    yield (shop := Shop(tmp_path, start).deploy())
    shop.close()


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    root = tmp_path_factory.mktemp("redo")
    with pytest.MonkeyPatch.context() as patch, scripted(answer) as model:
        patch.setenv("AIP_HOME", str(root / "home"))
        shop = Shop(root, lambda folder: Worker(folder, f"{EMBED.format('')}\nserve()"))
        writer = {"base_url": model.url, "model": "gpt-4o", "prices": {"input": 1, "output": 1}}
        triage = '  triage: {use: "desk:Triage"}\n'
        yield shop.deploy(keys=f"{triage}untrusted: allow\nmodels: {json.dumps({'writer': writer})}\n")
        shop.close()
        shop.worker.kill()


def test_one_command_redoes_the_claims_that_wait_with_a_wrong_amount(shop):
    since, claims = time.time(), {id: shop.sent("claim", id, 300, "held") for id in ("a1", "a2")}
    shop.sent("buggy", "a3", 0, "failed")
    wrong, chosen = shop.asked(claims["a1"], 300), ("--agent", "help.desk", "--since", "1h")
    shop.says("a1", 250), shop.says("a2", 300)

    shown = shop.command("messages", "redo", "--from", "amount", *chosen, "--dry-run")
    assert f"{claims['a1']}  asks again amount, desk.payout\n" in shown.output
    assert "2 messages to redo" in shown.output
    assert "add --yes" in shop.command("messages", "redo", "--from", "amount", *chosen).output
    assert shop.acts("a1", ["read"]) == ["read"]
    assert (
        "has no step 'amont'" in shop.command("messages", "redo", "--from", "amont", *chosen, "--yes").output
    )

    done = shop.command("messages", "redo", "--from", "amount", *chosen, "--yes", "--comment", "old tariff")
    assert (done.exit_code, done.output.count("  redone\n")) == (0, 2), done.output
    with pytest.raises(NotFound):
        shop.decide_approval(wrong, True)
    for approval in shop.asked(claims["a1"], 250, besides=wrong), shop.asked(claims["a2"], 300):
        shop.decide_approval(approval, True)
    assert [shop.wait(id) for id in claims.values()] == [250, 300]
    assert (shop.acts("a1"), shop.acts("a2")) == (["pay 250"], ["pay 300"])
    assert "only failed and waiting work" in shop.refusal("amount", claims["a1"])

    def audited():
        entries = json.loads(
            shop.command("audit", "query", "--kind", "transcript.redone", "-o", "json").stdout
        )
        return {entry["detail"]["work"]: entry["detail"] for entry in entries if entry["at"] >= since}

    assert until(lambda: audited().get(claims["a1"]))["comment"] == "old tariff"


def test_an_approval_does_not_cover_the_corrected_amount(shop):
    message = shop.sent("ruled", "b1", 300, "held")
    approval = shop.asked(message)  # It shows the arguments of the call, which stay the same.
    shop.redone("amount", message, result=900)
    renewed = shop.asked(message, besides=approval)
    with pytest.raises(aip.AIPError):
        shop.decide_approval(approval, True)
    shop.decide_approval(renewed, True)
    until(lambda: shop.acts("b1"))
    shop.reaches(message, "asking")

    # The payment is recorded now, so another amount stops the work, and the former one lets it go on.
    assert shop.redone("amount", message, result=5)["kept"] == ["wire"]
    error = until(lambda: shop.message(message)["ended_at"] and shop.message(message)["error"])
    assert (error["code"], "a redo has changed" in error["hint"]) == ("steps.diverged", True)
    retry = shop.reaches(shop.redone("amount", message, result=900)["continues"], "asking")
    assert retry in shop.refusal("amount", message)
    shop.answer_message(retry, {"noted": True})
    shop.wait(message)
    assert shop.acts("b1", ["read", "pay"]) == ["read", "pay 900"]


@pytest.mark.nightly  # The first request holds the key for ten more seconds.
def test_the_corrected_request_takes_the_business_key_over(shop):
    message = shop.sent("claim", "once", 300, "held")
    shop.redone("amount", message, result=250)
    shop.decide_approval(shop.asked(message, 250), True)
    shop.wait(message)
    assert shop.acts("once") == ["pay 250"]


def test_sleeping_work_reads_again_around_its_effects(shop):
    message = shop.sent("order", "c1", 300, "scheduled")
    shop.says("c1", 250)
    (item,) = shop.redo_messages("amount", agent="help.desk/c1")["items"]
    assert (item["asked_again"], item["kept"]) == (["amount", "note"], ["hold", "ticket"])
    until(lambda: len(shop.acts("c1", ["read"])) == 4)
    shop.send_event("go:c1")
    assert shop.wait(message) == "250 250"
    assert shop.acts("c1", ["before", "hold", "pay"]) == ["before", "hold", "pay 250"]


@pytest.mark.parametrize(
    ("step", "options", "cause"),
    [
        ("amuont", {}, "it has before, amount, aip.uuid, hold"),
        ("hold", {}, "not known to be a read"),
        ("aip.event", {"result": [1]}, "not known to be a read"),
        ("amount", {"result": "250"}, "must be of the type int, not str"),
        ("aip.uuid", {"result": "0"}, "2 steps are named"),
    ],
)
def test_a_redo_that_cannot_be_made_changes_nothing(shop, step, options, cause):
    id = f"d{len(cause)}{len(step)}"
    message = shop.sent("order", id, 300, "scheduled")
    assert cause in shop.refusal(step, message, **options)
    shop.send_event(f"go:{id}")
    assert shop.wait(message) == "300 300"


def test_a_selection_and_a_step_must_be_named(shop):
    for step, options in (
        ("amount", {}),
        ("", {"all": True}),
        ("amount", {"all": True, "result": "x" * 2**18}),
    ):
        with pytest.raises(UsageError):
            shop.redo_messages(step, **options)


def test_a_corrected_result_gets_the_type_of_its_step(shop):
    wrong = shop.sent("priced", "e1", "300", "failed")
    assert "must have the fields usd" in shop.refusal("price", wrong, result={"eur": 1})
    assert "is no Decimal" in shop.refusal("price", wrong, result={"usd": "much"})
    assert (
        shop.wait(shop.redone("price", wrong, result={"usd": 2.5})["continues"])
        == "Price(usd=Decimal('2.5'))"
    )

    # The record of None shows no type, so the function's annotation decides.
    missing = shop.sent("priced", "e2", None, "failed")
    invalid = shop.reaches(shop.redone("price", missing, result={"usd": -1})["continues"], "failed")
    assert "greater than or equal to 0" in shop.message(invalid)["error"]["message"]
    assert (
        shop.wait(shop.redone("price", invalid, result={"usd": 7})["continues"]) == "Price(usd=Decimal('7'))"
    )


def test_calls_are_asked_again_if_their_records_or_a_person_say_that_they_read(shop):
    message = shop.sent("triaged", "f1", 300, "held")
    shop.says("f1", 250)
    item = shop.redone("desk.judge", message, dry_run=True)
    assert (item["asked_again"], item["kept"]) == (["desk.judge", "desk.payout"], ["desk.score"])
    assert "add --read desk.score" in shop.refusal("desk.score", message)
    assert "not known to be a read" in shop.refusal("desk.payout", message, result=1, reads=["payout"])
    shop.redone("desk.judge", message, reads=["desk.score"])
    shop.decide_approval(shop.asked(message, 250), True)
    shop.wait(message)
    assert shop.acts("f1") == ["pay 250"]


def test_a_call_that_has_acted_does_not_act_again_whatever_a_person_calls_it(shop):
    for id, reads in ("g1", []), ("g2", ["score"]):
        message = shop.sent("triaged", id, 13, "held")
        shop.redone("judge", message, reads=reads, result=26)
        with pytest.raises(aip.AIPError, match="as a read" if reads else "other arguments"):
            shop.wait(message)
        assert shop.acts(id) == ["pay 13"]


def test_a_call_that_has_acted_does_not_pass_its_old_answer_off_as_a_new_one(shop):
    message = shop.sent("after_a_note", "g3", 50, "held")
    shop.says("g3", 70)
    shop.redone("noted", message, reads=["noted"])
    with pytest.raises(aip.AIPError, match="as a read"):
        shop.wait(message)
    assert shop.acts("g3") == ["hold"]


def test_a_model_is_asked_again_in_its_own_work_and_as_a_callee(shop):
    shop.says("n1", 300)
    own = shop.reaches(shop.send("help.triage/n1", "refund n1", "ask"), "held")
    called = shop.sent("advised", "n2", 300, "held")
    shop.says("n1", 250), shop.says("n2", 250)
    assert "not known to be a read" in shop.refusal("triage.ask", called)
    for step, message in ("tariff", own), ("triage.ask", called):
        shop.redone(step, message, reads=["tariff"])
        shop.decide_approval(shop.asked(message, 250), True)
        shop.wait(message)
    assert shop.acts("n1") == shop.acts("n2") == ["pay 250"]


def test_the_step_may_lie_in_a_callee_that_waits(shop):
    message = shop.sent("relayed", "h1", 300, "held")
    shop.redone("amount", message, result=250)
    shop.decide_approval(shop.asked(message, 250), True)
    shop.wait(message)
    assert shop.acts("h1") == ["pay 250"]


def test_a_read_that_has_timed_out_is_asked_again(shop):
    message = shop.sent("impatient", "i1", 0, "failed")
    shop.says("i1", 1)
    assert shop.wait(shop.redone("slow", message)["continues"]) == "read"


@pytest.mark.parametrize(
    ("capability", "step", "state"), [("claim", "amount", "held"), ("priced", "price", "failed")]
)
def test_the_unfinished_items_of_a_task_are_redone(shop, capability, step, state):
    shop.says(id := f"j{state}", 300)
    plan = PLAN.replace("help", f"batch-{state}") + TASK % (capability, [id])
    run = shop.submit(write(shop.folder, {f"{state}.yaml": plan}) / f"{state}.yaml", {})
    until(lambda: shop.run(run)["state"] == state)
    with pytest.raises(NotFound, match=f"it has {step}"):
        shop.redo_task(run, "work", "other")
    shop.says(id, 25)
    done = shop.command("retry", f"{run}/work", "--from", step)
    assert (done.exit_code, f"{run}/work/0  redone" in done.output) == (0, True), done.output
    if state == "held":
        shop.decide_approval(shop.asked(run, 25), True)
    until(lambda: shop.run(run)["state"] == "succeeded")
    assert shop.acts(id, ["read", "pay"]) == ["read", "read", *["pay 25"] * (state == "held")]
    with pytest.raises(UsageError, match="it is succeeded"):
        shop.redo_task(run, "work", step)


@pytest.mark.parametrize("result", [None, pytest.param(25, marks=pytest.mark.nightly)])
def test_a_forgotten_or_corrected_read_keeps_its_labels(own_shop, result):
    message = own_shop.sent("mailed", "m1", 300, "held")
    approval = own_shop.asked(message)
    own_shop.says("m1", 25)
    own_shop.redone("amount", message, result=result)
    own_shop.decide_approval(own_shop.asked(message, besides=approval), True)
    own_shop.wait(message)
    assert own_shop.acts("m1") == ["pay 25"]


def test_a_crash_between_the_record_and_the_wake_loses_nothing(own_shop, monkeypatch):
    shop, broker = own_shop, sys.modules["aip.actors.clients.broker"].BrokerClient
    repeated, approved = (shop.sent("claim", id, 300, "held") for id in ("k1", "k2"))
    with monkeypatch.context() as patch:
        patch.setattr(broker, "redo", lambda *_: 1 / 0)
        for message in repeated, approved:
            with pytest.raises(ZeroDivisionError):
                shop.redo_messages("amount", [message])
    shop.says("k1", 250), shop.says("k2", 250)
    shop.deploy()
    shop.redone("amount", repeated)
    shop.decide_approval(shop.asked(approved, 300), True)
    for message in repeated, approved:
        shop.decide_approval(shop.asked(message, 250), True)
        assert shop.wait(message) == 250
    assert shop.acts("k1") == shop.acts("k2") == ["pay 250"]


@pytest.mark.nightly  # It has four releases.
def test_a_release_names_the_failed_work_and_a_plan_key_retries_the_young(own_shop):
    shop, notice = (
        own_shop,
        "the new code may finish 1 failed message: aip inbox continue --agent help --new-code",
    )
    old = shop.sent("buggy", "l1", 0, "failed")
    assert not shop.inbox(new_code=True)

    shop.deploy("fixed", "retry_after_update: 0.01s\n")
    until(lambda: notice in shop.worker.log)
    assert notice in shop.command("inbox").output
    assert shop.command(*notice.split("aip ")[1].split(), "--yes").exit_code == 0
    shop.wait(old)

    shop.deploy("broken")
    young = shop.sent("buggy", "l2", 0, "failed")
    assert not shop.inbox(new_code=True)
    shop.deploy("fixed", "retry_after_update: 1h\n")
    until(lambda: "retried_as" in shop.message(young))
    shop.wait(young)
    assert shop.acts("l1") == shop.acts("l2") == ["hold", "pay 1"]
