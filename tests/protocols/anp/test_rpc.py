"""Whatever comes as a request of JSON-RPC is one, or ends in an error of the protocol."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given, strategies as st

from aip.errors import InvalidPayload, UsageError
from aip.protocols.anp import rpc

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-9, 9) | st.text(max_size=4),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=4), inner, max_size=3),
    max_leaves=6,
)
REQUESTS = st.dictionaries(
    st.sampled_from(["jsonrpc", "id", "method", "params", "more"]), VALUES | st.just("2.0")
)


@given(REQUESTS | VALUES)
def test_any_json_is_a_request_or_refused(sent: Any) -> None:
    try:
        request = rpc.read(json.dumps(sent).encode())
    except UsageError:
        return
    assert (request.method, rpc.id_of(request)) == (sent["method"], sent.get("id"))


def test_errors_have_the_codes_of_the_protocol() -> None:
    for body, code in (
        (b"{", rpc.PARSE_ERROR),
        (b"[]", rpc.INVALID_REQUEST),
        (b"[" * 9_999, rpc.PARSE_ERROR),
    ):
        with pytest.raises(UsageError) as refused:
            rpc.read(body)
        assert rpc.failure(None, refused.value)["error"]["code"] == code


def test_arguments_by_position_get_their_names() -> None:
    request = rpc.read(b'{"jsonrpc": "2.0", "method": "book", "params": [1]}')
    assert request.arguments(["room", "name"]) == {"room": 1}
    with pytest.raises(InvalidPayload):
        request.arguments([])
