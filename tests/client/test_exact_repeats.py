"""A repeat that differs only in a zone or in its set fields has other arguments, and one instant is one key (D6, E13, E15)."""

from contextlib import suppress
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel
from test_exact_values import answer_of, approve, release_without_marks, until

import aip
from aip.errors import AIPError, AlreadyDone, ApprovalNeeded
from aip.runtime.durable import key_spellings
from aip.runtime.state.repeat_table import business_text
from aip.runtime.turns import once
from aip.testing import application

NEW_YORK, TORONTO = ZoneInfo("America/New_York"), ZoneInfo("America/Toronto")
EVENING = datetime(2027, 3, 31, 20, 30, tzinfo=NEW_YORK)
ACTS: list[object] = []
OPEN = ("accepted", "working")


class Patch(BaseModel):
    note: str | None = None
    at: datetime | None = None


def act(what: object) -> int:
    ACTS.append(what)
    return len(ACTS)


class Tally(BaseModel):
    count: int = 0

    def add(self) -> None:
        self.count += 1
        act("an update")


class Clerk(aip.Agent):
    State = Tally

    @aip.capability(effect=True)
    def effect(self) -> None:
        act("an effect")

    @aip.capability
    async def plain(self, ctx: aip.Context) -> None:
        await ctx.effect("act", act, "a plain effect")

    @aip.capability(durable=True)
    async def durable(self, ctx: aip.Context) -> None:
        await ctx.effect("act", act, "a step")

    @aip.capability
    async def plain_update(self, ctx: aip.Context) -> None:
        await ctx.update(Tally.add)

    @aip.capability(durable=True)
    async def durable_update(self, ctx: aip.Context) -> None:
        await ctx.update(Tally.add)

    @aip.capability
    async def relay(self, ctx: aip.Context) -> None:
        await ctx.call("clerk/far", "effect")


class Diary(aip.Agent):
    @aip.capability
    async def pass_on(self, text: str, carrier: str, callee: str, ctx: aip.Context) -> str:
        key = ctx.key(text, across_runs=True) if len(text) > 200 else text
        if carrier == "message":
            return await ctx.send("clerk/a", {}, callee, idempotency_key=key)
        await ctx.call("clerk/a", callee, idempotency_key=key)
        return ""

    @aip.capability(effect=True)
    def effect(self, patch: Patch, id: str) -> int:
        return act(patch)

    @aip.capability(effect=True, approval=aip.Approval("role:approver"))
    def approved(self, patch: Patch) -> int:
        return act(patch)

    @aip.capability(durable=True)
    async def durable(self, patch: Patch, id: str, ctx: aip.Context) -> int:
        return await ctx.effect("act", act, patch)

    @aip.capability
    async def function(self, patch: Patch, id: str, ctx: aip.Context) -> int:
        return await ctx.effect("act", act, patch, key=id)

    @aip.capability(durable=True)
    async def ctx_once(self, patch: Patch, id: str, ctx: aip.Context) -> int:
        return await ctx.effect("act", act, patch, key=ctx.once(id))

    @aip.capability(effect=True, once_per="id")
    def once_per(self, patch: Patch, id: str) -> int:
        return act(patch)

    @aip.capability(durable=True)
    async def twice(self, first: Patch, second: Patch, callee: str, ctx: aip.Context) -> None:
        for patch in (first, second):
            if callee:
                await ctx.call("diary/b", callee, {"patch": patch, "id": ""}, idempotency_key=ctx.key("k"))
            else:
                await ctx.effect("act", act, patch, key=ctx.key("k"))

    @aip.capability(effect=True, once_per="at")
    def book(self, at: datetime) -> int:
        return act(at)

    @aip.capability
    async def by_text(self, text: str, ctx: aip.Context) -> int:
        return await ctx.effect("by_text", act, "a booking", key=ctx.once(text))

    @aip.capability(effect=True, once_per="text", approval=aip.Approval("role:approver"))
    def per_text(self, text: str) -> int:
        return act(text)


@pytest.fixture(scope="module")
def running():
    plan = {"apiVersion": "aip/v3", "metadata": {"name": "shop"}, "agents": {"diary": Diary, "clerk": Clerk}}
    with application(plan=plan) as app:
        yield app.platform


@pytest.fixture
def platform(running):
    ACTS.clear()
    return running


@pytest.fixture(params=["effect", "durable", "message", "function", "ctx_once", "once_per"])
def ask(request, platform):
    """Ask for an act by one road, always under the same key."""
    road, id = request.param, request.node.name

    def asked(patch):
        arguments = {"patch": patch, "id": id}
        if road == "message":
            return answer_of(platform, platform.send("shop.diary/a", arguments, "effect", idempotency_key=id))
        key = {"idempotency_key": id} if road in ("effect", "durable") else {}
        return platform.call("shop.diary/a", road, arguments, **key)

    return asked


PAIRS = {
    "more_set": (Patch(note="x"), Patch(note="x", at=None)),
    "fewer_set": (Patch(note="x", at=None), Patch(note="x")),
    "offset": (Patch(note="x", at=EVENING.astimezone(UTC)), Patch(note="x", at=EVENING)),
    "zone": (Patch(at=EVENING), Patch(at=EVENING.astimezone(TORONTO))),
}


@pytest.mark.parametrize("pair", PAIRS)
def test_a_repeat_with_other_marks_is_refused(ask, pair):
    first, second = PAIRS[pair]
    assert ask(first) == ask(first) == 1
    with pytest.raises(AIPError, match=r"other arguments|another message"):
        ask(second)
    assert [first] == ACTS


@pytest.mark.parametrize("callee", ["", "effect", "durable"])
def test_one_piece_of_work_may_not_use_its_key_with_other_marks(platform, callee):
    first, second = PAIRS["more_set"]
    platform.call("shop.diary/a", "twice", {"first": first, "second": first, "callee": callee})
    with pytest.raises(AIPError, match="other arguments"):
        platform.call("shop.diary/a", "twice", {"first": first, "second": second, "callee": callee})
    assert [first, first] == ACTS


def test_a_record_without_marks_answers_its_repeat(ask):
    with release_without_marks():
        ask(Patch(note="x"))
    assert (ask(Patch(note="x")), len(ACTS)) == (1, 1)


def test_a_call_that_has_waited_without_marks_answers_its_repeat(platform):
    def call():
        return platform.call("shop.diary/a", "approved", {"patch": Patch(note="x")}, idempotency_key="waits")

    with release_without_marks(), pytest.raises(ApprovalNeeded) as waits:
        call()
    approve(platform)
    assert answer_of(platform, waits.value.details["message_id"]) == call() == 1


@pytest.mark.parametrize("road", ["function", "ctx_once", "once_per"])
def test_json_and_python_send_the_same_value(platform, road):
    for patch in (Patch(at=EVENING), {"at": EVENING.isoformat()}):
        assert platform.call("shop.diary/a", road, {"patch": patch, "id": f"json-{road}"}) == 1


def forms_of(at: datetime) -> list[object]:
    return [at.isoformat(), at, at.astimezone(UTC), at.astimezone(ZoneInfo("Asia/Kathmandu")).isoformat()]


def test_one_instant_is_one_business_key(platform):
    assert [platform.call("shop.diary/a", "book", {"at": at}) for at in forms_of(EVENING)] == [1] * 4
    assert platform.business_key("diary.book", EVENING)["state"] == "done"


def test_a_key_that_was_stored_with_its_offset_is_found_in_any_zone(platform):
    forms = forms_of(EVENING.replace(day=1))
    with release_without_marks(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(once, "spellings", lambda parts: (business_text(parts),))
        platform.call("shop.diary/a", "book", {"at": forms[0]})
    assert platform.business_key("diary.book", forms[0])["state"] == "done"
    for at in forms:
        with suppress(AlreadyDone):
            assert platform.call("shop.diary/a", "book", {"at": at}) == 1
    assert len(ACTS) == 1


@pytest.mark.parametrize("form", ["{}", "room 7 at {:%Y-%m-%dT%H:%M%z}", "a long key {} " + "x" * 200])
def test_a_text_with_an_offset_is_refused_if_its_time_in_utc_has_acted(platform, form):
    def call(at: datetime) -> int:
        return platform.call("shop.diary/a", "by_text", {"text": form.format(at)})

    assert call(EVENING.astimezone(UTC)) == 1
    with pytest.raises(AlreadyDone) as refused:
        call(EVENING)
    assert refused.value.details["why"] == "other_spelling"
    assert call(EVENING.replace(day=2)) == call(EVENING.replace(day=2)) == 2


@pytest.mark.parametrize("form", ["at {}", "a long key {} " + "x" * 200], ids=["plain", "hashed"])
@pytest.mark.parametrize("callee", ["effect", "plain", "durable", "plain_update", "durable_update", "relay"])
@pytest.mark.parametrize("carrier", ["call", "message"])
def test_a_key_that_is_passed_on_is_refused_if_its_time_in_utc_has_acted(platform, carrier, callee, form):
    def ask(at: datetime) -> None:
        arguments = {"text": f"{carrier} {form.format(at)}", "carrier": carrier, "callee": callee}
        if id := platform.call("shop.diary/a", "pass_on", arguments):
            view = until(lambda: (view := platform.message(id))["state"] not in OPEN and view)
            if view["state"] != "done":
                raise AlreadyDone(view["error"]["message"])

    ask(EVENING.astimezone(UTC))
    once = len(ACTS)
    with pytest.raises(AlreadyDone, match="the same time in UTC"):
        ask(EVENING)
    assert len(ACTS) == once > 0
    ask(EVENING.replace(day=3))
    ask(EVENING.replace(day=3))
    assert len(ACTS) == 2 * once


def test_a_text_with_an_offset_waits_for_its_time_in_utc_and_acts_if_that_does_not(platform):
    with pytest.raises(ApprovalNeeded) as first:
        platform.call("shop.diary/a", "per_text", {"text": EVENING.astimezone(UTC).isoformat()})
    with pytest.raises(aip.errors.Sleeping) as second:
        platform.call("shop.diary/a", "per_text", {"text": EVENING.isoformat()})
    platform.cancel_message(first.value.details["message_id"])
    approve(platform)
    assert answer_of(platform, second.value.details["message_id"]) == 1
    assert platform.business_key("diary.per_text", EVENING.isoformat())["state"] == "done"


@pytest.mark.parametrize(
    "text", ["2027-03-31", "2027-03-31 20:30", "2027-13-31 20:30+01:00", "0001-01-01T00:00Z"]
)
def test_a_text_without_a_time_and_an_offset_has_no_rival(text):
    assert key_spellings.rivals([text]) == ()
