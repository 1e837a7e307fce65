"""W14: results and exceptions of steps come back with their types, or are refused."""

from __future__ import annotations

import collections
import dataclasses
import datetime
import enum
import json
import pathlib
import subprocess
import typing
import urllib.error

import httpx
import pydantic
import pytest
from hypothesis import given, strategies as st

from aip.errors import InvalidPayload
from aip.runtime import codec
from aip.runtime.durable.recorder import StepsDiverged
from aip.runtime.transcripts.typed_values import TYPE, TYPED, pack, pack_error, unpack, unpack_error

T = typing.TypeVar("T")


class Colour(enum.StrEnum):
    RED = "red"


class Pair(typing.NamedTuple):
    left: object
    right: object


@dataclasses.dataclass(frozen=True, slots=True)
class Line:
    item: object


class Order(pydantic.BaseModel, typing.Generic[T]):
    content: T = pydantic.Field(alias="Content")
    cents: typing.Annotated[int, pydantic.AfterValidator(lambda usd: usd * 100)] = 0


leaves = st.one_of(
    st.none(),
    st.integers(-(2**63), 2**63),
    st.text(),
    st.binary(),
    st.decimals(allow_nan=False),
    st.fractions(),
    st.dates(),
    st.datetimes(timezones=st.none() | st.timezones() | st.just(datetime.UTC)),
    st.times(timezones=st.just(datetime.timezone(datetime.timedelta(hours=9), "JST"))),
    st.timedeltas(),
    st.uuids(),
    st.ip_addresses(),
    st.sampled_from([Colour.RED, pathlib.Path("a/b"), pydantic.HttpUrl("https://example.org/"), TYPE, TYPED]),
)
values = st.recursive(
    leaves,
    lambda inner: st.one_of(
        st.lists(inner),
        st.tuples(inner),
        st.sets(leaves, max_size=1),
        st.dictionaries(leaves, inner),
        st.builds(Pair, inner, inner),
        st.builds(Line, inner),
        inner.map(lambda one: Order[typing.Any](Content=one, cents=3)),
        inner.map(pydantic.RootModel[typing.Any]),
        inner.map(lambda one: collections.defaultdict(list, a=one)),
    ),
    max_leaves=6,
)


def recorded(value):
    return unpack(codec.decode(codec.encode(pack(value))))


@given(values)
def test_value_round_trips_with_its_type(value) -> None:
    assert repr(recorded(value)) == repr(value)


def test_a_class_of_the_calling_function_is_found() -> None:
    @dataclasses.dataclass
    class Local:
        usd: int

    assert recorded(Local(3)) == Local(3)


@pytest.mark.parametrize(
    "value",
    [object(), [len], type("Text", (str,), {})("a"), Line(iter(()))],
    ids=lambda one: type(one).__name__,
)
def test_any_other_value_is_refused(value) -> None:
    with pytest.raises(InvalidPayload, match="cannot be recorded"):
        pack(value)


@pytest.mark.parametrize("name", ["gone:Order", "subprocess:Popen", "os:system"])
def test_record_instantiates_only_value_classes(name: str) -> None:
    with pytest.raises(StepsDiverged):
        unpack({TYPED: {TYPE: name, "value": "true"}})


@pytest.mark.parametrize(
    "error",
    [
        KeyError("usd"),
        FileNotFoundError(2, "No such file", "a.txt"),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid start byte"),
        json.JSONDecodeError("Expecting value", "x", 0),
        subprocess.CalledProcessError(3, ["pay"]),
        urllib.error.HTTPError("http://localhost/", 402, "Payment Required", None, None),
        ExceptionGroup("both", [ValueError("a"), KeyError("b")]),
    ],
    ids=lambda one: type(one).__name__,
)
def test_an_exception_comes_back_with_its_class_and_text(error: Exception) -> None:
    again = unpack_error(pack_error(error))
    assert (type(again), str(again)) == (type(error), str(error))


@dataclasses.dataclass(slots=True)
class Fraud(Exception):
    is_certain: bool
    response: typing.Any = None


def test_an_exception_comes_back_with_its_slots() -> None:
    again = unpack_error(pack_error(Fraud(is_certain=True, response=httpx.Response(402))))
    assert (again.is_certain, again.response.status_code) == (True, 402)


def test_an_exception_comes_back_with_its_causes() -> None:
    error, cause = ValueError("outer"), KeyError("A17")
    error.__cause__, cause.__cause__ = cause, error
    data = pack_error(error)
    again = unpack_error(data).__cause__
    assert (type(again), again.args, type(again.__cause__)) == (KeyError, ("A17",), ValueError)
    assert unpack_error(data.replace(b"KeyError", b"OldError")).__cause__ is None


def test_a_validation_error_keeps_its_problems() -> None:
    with pytest.raises(pydantic.ValidationError) as raised:
        Order[int](Content="many")
    assert unpack_error(pack_error(raised.value)).errors() == raised.value.errors(include_url=False)


def test_an_http_error_keeps_its_response_and_not_its_credentials() -> None:
    request = httpx.Request("POST", "http://localhost/", headers={"Authorization": "Bearer hush"})
    headers = {"Retry-After": "3", "Set-Cookie": "hush"}
    response = httpx.Response(402, json={"code": "declined"}, headers=headers, request=request)
    data = pack_error(httpx.HTTPStatusError("no", request=request, response=response))
    again = unpack_error(data).response
    assert (again.status_code, again.json(), again.headers["Retry-After"]) == (402, {"code": "declined"}, "3")
    assert b"hush" not in data


def test_a_models_post_init_does_not_change_its_fields_again():
    class Parcel(pydantic.BaseModel):
        stamps: list[str] = []
        cents: int = 0

        def model_post_init(self, context):
            self.stamps.append("checked")
            self.cents += 50

    parcel = Parcel()
    assert unpack(pack(parcel)) == parcel
