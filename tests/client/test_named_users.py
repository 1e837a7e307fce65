"""The arguments of `as_user`, the id that a tool reads, and the time limit at a gateway that never answers."""

import socket

import pytest
from hypothesis import given, strategies as st

import aip
from aip.client import Place, RemotePlatform
from aip.client.users import person_of
from aip.errors import DeadlineExceeded, Denied, PlatformUnavailable, UsageError


@pytest.mark.parametrize(
    "wrong",
    [
        *({"id": id} for id in (None, "", True, 1.5, "a b", "a\r\nAIP-Role: admin", "x" * 200, object())),
        *({"app": app} for app in ("", "a/b", "user:shop", "a\n", None)),
        *({"role": role} for role in ("admin", "operator", "")),
        *({"timeout_s": seconds} for seconds in (0, -1, float("nan"), None)),
    ],
)
def test_wrong_arguments_are_refused_before_any_request(wrong, tmp_path):
    for client in (aip.connect(tmp_path, lazy=True), aip.AsyncPlatform(tmp_path, lazy=True)):
        with pytest.raises(UsageError):
            client.as_user(**{"id": 7, "app": "shop", **wrong})


@given(st.integers(0, 2**64) | st.uuids() | st.text("aZ09/:|.-_ë", min_size=1, max_size=12))
def test_a_tool_reads_the_id_that_the_application_gave(id):
    assert aip.Principal(person_of(id, "shop")).id_in("shop") == str(id)


@pytest.mark.parametrize("person", ["user:7", "user:shop/7", "user:app/bank/7", "user:/app/shop/7", ""])
def test_a_same_named_person_from_elsewhere_is_not_a_user_of_the_application(person):
    with pytest.raises(Denied, match="is not a user of"):
        aip.Principal(person).id_in("shop")


def test_a_lazy_client_writes_nothing_and_says_that_no_platform_runs(tmp_path):
    with aip.connect(tmp_path / "home", lazy=True) as platform:
        assert not platform.answers()
        with pytest.raises(PlatformUnavailable, match="no platform runs"):
            platform.as_user(7, app="shop").chat.send("hello", agent="shop.support")
    assert not (tmp_path / "home").exists()
    with pytest.raises(UsageError, match="starts no platform"):
        aip.connect(tmp_path, lazy=True, start=True)


async def test_a_silent_gateway_ends_in_the_users_time_limit():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        place = Place(f"http://127.0.0.1:{silent.getsockname()[1]}", "key")
        with RemotePlatform(place) as platform, pytest.raises(DeadlineExceeded):
            platform.as_user(7, app="shop", timeout_s=0.1).approvals()
        async with aip.AsyncPlatform(place) as awaited:
            with pytest.raises(DeadlineExceeded):
                await awaited.as_user(7, app="shop", timeout_s=0.1).chat.send("hello", agent="shop.support")
