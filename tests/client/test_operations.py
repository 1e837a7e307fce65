"""Each declared operation works on an embedded platform through every client, and is refused without its right."""

import asyncio
import datetime
import inspect
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from address_kit import until
from operations_kit import CASES, OPERATIONS, Shop, check, write_service

import aip
from aip.client import RemotePlatform
from aip.client.api import Operations
from aip.errors import (
    Cancelled,
    InvalidPayload,
    NotFound,
    PlatformUnavailable,
    StillOpen,
    Unavailable,
    UsageError,
)
from aip.gateway.app import V1_ROUTES
from aip.messaging.updates import Updates


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    folder = tmp_path_factory.mktemp("operations")
    plan = write_service(folder / "app")
    with aip.embed(plan, home=folder / "home") as platform, Shop(platform, plan) as shop:
        yield shop
    sys.modules.pop("ops_agents", None)


@pytest.fixture(params=["local", "http"])
def client(request, shop):
    return shop.owner if request.param == "local" else shop.admin


def test_each_operation_has_a_case_and_one_route():
    assert CASES.keys() == OPERATIONS.keys()
    routes = [(route.method, route.path) for route in V1_ROUTES]
    assert [name for name, one in OPERATIONS.items() if routes.count((one.method, one.path)) != 1] == []


def test_each_client_has_each_method_in_its_own_kind():
    for name, method in inspect.getmembers(Operations, inspect.isfunction):
        assert getattr(aip.Platform, name) is getattr(RemotePlatform, name) is method
        assert not inspect.iscoroutinefunction(method)
        assert inspect.iscoroutinefunction(getattr(aip.AsyncPlatform, name))


@pytest.mark.parametrize("name", OPERATIONS)
def test_an_operation_works_for_the_owner(shop, name):
    check(shop, name, lambda name, *args, **named: getattr(shop.owner, name)(*args, **named))


@pytest.mark.parametrize("name", OPERATIONS)
def test_an_operation_works_over_http_and_needs_its_right(shop, name):
    check(
        shop,
        name,
        lambda name, *args, **named: getattr(shop.admin, name)(*args, **named),
        with_strangers=True,
    )


@pytest.mark.nightly
@pytest.mark.parametrize("name", OPERATIONS)
def test_an_operation_can_be_awaited(shop, name):
    async def perform(name, *args, **named):
        async with aip.AsyncPlatform(shop.owner.home) as platform:
            return await getattr(platform, name)(*args, **named)

    check(shop, name, lambda *args, **named: asyncio.run(perform(*args, **named)))


def test_a_list_is_read_to_its_end_or_its_limit(shop, client, monkeypatch):
    ids = {shop.approval() for _ in range(5)}
    monkeypatch.setattr("aip.runtime.guard.waiting.PAGE_MAX", 2)
    assert ids <= {row["id"] for row in client.approvals(all=True)}
    assert len(client.approvals(all=True, limit=3)) == 3


def test_a_gateway_refuses_an_argument_of_the_owner(shop):
    with pytest.raises(Unavailable, match="current_code"):
        shop.admin.resume(shop.run("pause"), current_code=True)


@pytest.mark.parametrize("id", ["", "..", "a/b", "a?b", "failed/..", "a/webhooks"])
def test_an_odd_id_reaches_no_other_route(client, id):
    with pytest.raises(NotFound):
        client.cancel_message(id)


def test_a_wait_returns_the_answer_or_raises_the_error(shop, client):
    day = client.wait(client.send("ops.till/a", "2027-01-31", "echo"), result_type=datetime.date)
    assert day == datetime.date(2027, 1, 31)
    with pytest.raises(InvalidPayload, match="no such order"):
        client.wait(client.send("ops.till/a", "A17", "fail"))
    client.cancel_message(held := shop.message("refund", "held"))
    with pytest.raises(Cancelled):
        client.wait(held)
    with pytest.raises(NotFound):
        client.wait("m-unknown")
    for timeout_s in (-1, "5", None, float("nan")):
        with pytest.raises(UsageError):
            client.wait(held, timeout_s=timeout_s)


def test_a_wait_lasts_while_a_person_decides_and_says_that_the_message_goes_on(shop, client):
    id = (approval := shop.approval()).partition("/")[0]
    for options in ({"timeout_s": 0.1}, {"timeout_s": float("inf"), "for_people": False}):
        with pytest.raises(StillOpen, match="it is held") as late:
            client.wait(id, **options)
        assert late.value.details["message_id"] == id
    threading.Timer(0.2, shop.owner.decide_approval, [approval]).start()
    assert client.wait(id, timeout_s=float("inf")) == "refunded"


def test_a_wait_follows_each_retry(shop, client):
    first = last = shop.message("refund", "held")
    for fresh in (False, True):
        shop.owner.cancel_message(last)
        last = shop.owner.retry_message(last, fresh=fresh)["message"]
        with pytest.raises(StillOpen) as late:
            client.wait(first, for_people=False)
        assert late.value.details["message_id"] == last
    shop.owner.decide_approval(shop.owner.approvals(id=last)[0]["id"])
    assert client.wait(first) == "refunded"


async def test_many_waits_hold_no_threads(shop):
    id = (approval := await asyncio.to_thread(shop.approval)).partition("/")[0]
    async with aip.AsyncPlatform(shop.owner.home) as platform:
        waits = asyncio.gather(*(platform.wait(id) for _ in range(200)))
        await asyncio.sleep(0.2)
        await platform.decide_approval(approval)
        assert await waits == ["refunded"] * 200


@pytest.mark.parametrize("key", ["ü", " a", "a ", "a\n"])
def test_a_key_that_a_header_would_change_is_refused(shop, key):
    for request in (shop.admin.send, shop.admin.call):
        with pytest.raises(UsageError, match="printable ASCII"):
            request("ops.till/a", "echo", idempotency_key=key)


def test_a_wait_outlasts_a_platform_that_is_away_but_not_its_client(shop, monkeypatch):
    id, settled, away = (approval := shop.approval()).partition("/")[0], Updates.settled, [2]

    async def interrupted(updates, id, wait_s, **options):
        if wait_s and away[0]:
            away[0] -= 1
            raise PlatformUnavailable("the platform has ended")
        await settled(updates, id, wait_s, **options)

    monkeypatch.setattr(Updates, "settled", interrupted)
    with ThreadPoolExecutor() as pool:
        lasting = pool.submit(shop.owner.wait, id)
        until(lambda: not away[0])
        with aip.connect(shop.owner.home) as other:
            closed = pool.submit(other.wait, id, timeout_s=float("inf"))
        with pytest.raises(PlatformUnavailable, match="closed"):
            closed.result()
        shop.owner.decide_approval(approval)
        assert lasting.result() == "refunded"
