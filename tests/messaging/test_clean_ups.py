"""A message that is stopped after its durable work has begun gets a clean-up."""

from __future__ import annotations

import pytest
from test_waiting_messages import DAY_S, World, needed, world as world

from aip.errors import AgentLost, AIPError, Cancelled, InputNeeded, Sleeping, UsageError
from aip.messaging import Message, Messages, State, views
from aip.messaging.message_limits import KEPT_S

ENDS = Cancelled("the work was cancelled")


@pytest.fixture(autouse=True)
def durable(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each capability is durable but `plain`, also after a restart."""
    start = world.start

    def started(messages: Messages) -> None:
        messages.may_be_durable = lambda message: message.capability != "plain"
        start(messages)

    monkeypatch.setattr(world, "start", started)
    started(world.messages)


def clean_up(world: World, id: str) -> Message:
    found = world.messages.clean_up_of(id)
    assert found is not None
    return found[0]


def asleep(world: World, for_s: float = DAY_S) -> Sleeping:
    return Sleeping("z", until_s=world.now + for_s)


@pytest.mark.parametrize("wait", ["sleep", "approval", "question", "retry"])
async def test_a_cancelled_wait_gets_one_clean_up_for_the_same_work(world: World, wait: str) -> None:
    waits = {"approval": needed(goes_on=True), "question": InputNeeded("?"), "retry": AgentLost("gone")}
    world.errors = [waits.get(wait, asleep(world)), ENDS]
    id = await world.send("book")
    for _ in range(2):
        world.delivery.cancel(id)
        assert world.state(id) is State.CANCELLED
        await world.pass_time()
    assert (world.delivered, clean_up(world, id).work) == (["book", "book"], id)
    shown = views.shown(world.messages, id)
    assert (shown["waits"], shown["clean_up"]["state"]) == ([], "done")


async def test_unstarted_non_durable_or_erased_work_gets_no_clean_up(world: World) -> None:
    world.errors = [needed(), InputNeeded("?"), asleep(world)]
    held, plain, erased = [await world.send(name) for name in ("held", "plain", "erased")]
    timer = await world.send("timer", after_s=60.0)
    world.attempt_s = 10.0
    await world.send("first")
    queued = await world.send("queued")
    for id in (held, plain, timer, queued):
        world.delivery.cancel(id)
    await world.delivery.erase([erased])
    assert not [one for one, _ in world.messages.listed() if one.cancels]


@pytest.mark.parametrize("from_snapshot", [False, True])
async def test_a_clean_up_takes_the_place_of_its_message_and_outlasts_a_crash(
    world: World, from_snapshot: bool
) -> None:
    world.attempt_s = 10.0
    id, _ = await world.send("book"), await world.send("next")
    world.delivery.cancel(id)
    world.restart(from_snapshot)
    world.attempt_s, world.errors = 0.0, [AgentLost("gone"), ENDS]
    world.delivery.serve(*world.messages.lines())
    await world.pass_time()
    await world.pass_time(60.0)
    assert world.delivered == ["book", "book", "book", "next"]


async def test_a_clean_up_keeps_the_decisions_and_may_wait_itself(world: World) -> None:
    world.errors = [needed("a"), asleep(world), asleep(world, 60.0), needed("b", goes_on=True), ENDS]
    id = await world.send("book")
    await world.approve(id, "a")
    world.delivery.cancel(id)
    await world.pass_time()
    own = clean_up(world, id).id
    assert views.shown(world.messages, id)["clean_up"] == {
        "message": own,
        "state": "scheduled",
        "code": Sleeping.code,
    }
    await world.pass_time(60.0)
    await world.approve(own, "b")
    progress = world.messages.get(own)[1]
    assert (progress.state, {one.digest for one in progress.approved}) == ("done", {"a", "b"})


@pytest.mark.parametrize("is_given_up", [False, True])
async def test_a_clean_up_that_does_not_finish_stays_visible_and_gets_no_further_one(
    world: World, is_given_up: bool
) -> None:
    failure: AIPError = asleep(world) if is_given_up else UsageError("no")
    world.errors = [asleep(world), failure]
    id = await world.send("book")
    world.delivery.cancel(id)
    await world.pass_time()
    if is_given_up:
        world.delivery.cancel(clean_up(world, id).id)
    assert views.shown(world.messages, id)["clean_up"]["state"] == ("cancelled" if is_given_up else "failed")
    assert views.listed(*world.messages.get(clean_up(world, id).id))["clean_up_of"] == id
    assert len(world.messages) == 2


async def test_a_question_that_expires_is_cleaned_up(world: World) -> None:
    world.errors = [InputNeeded("?"), ENDS]
    id = await world.send("book")
    await world.pass_time(KEPT_S)
    assert (world.state(id), world.state(clean_up(world, id).id)) == ("expired", "done")
