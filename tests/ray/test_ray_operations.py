"""Each declared operation works on Ray, for the owner and over HTTP."""

import pytest
from operations_kit import OPERATIONS, Shop, check, write_service

pytestmark = pytest.mark.ray


@pytest.fixture(scope="module")
def shop(running, tmp_path_factory):
    plan = write_service(tmp_path_factory.mktemp("operations") / "app")
    service = running.submit(plan, {})
    with Shop(running, plan) as shop:
        yield shop
    running.cancel(service)


@pytest.mark.parametrize("name", OPERATIONS)
@pytest.mark.parametrize("client", ["owner", pytest.param("admin", marks=pytest.mark.nightly)])
def test_an_operation_works(shop, name, client):
    def perform(name, *args, **named):
        return getattr(getattr(shop, client), name)(*args, **named)

    check(shop, name, perform, with_strangers=client == "admin")
