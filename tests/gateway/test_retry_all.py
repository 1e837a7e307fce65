"""`all` of a retry: from the client through the gateway's body to the platform's method."""

from __future__ import annotations

from types import SimpleNamespace

import httpx2
import pytest

from aip.client.interface import Place
from aip.client.remote import RemotePlatform
from aip.gateway.rest.run_routes import Retry


@pytest.mark.parametrize("each", [False, True])
def test_retry_all_flag_reaches_the_platform(each: bool) -> None:
    sent: list[bytes] = []

    def gateway(request: httpx2.Request) -> httpx2.Response:
        if request.method == "GET":  # An older gateway cannot list the effects of a retry.
            return httpx2.Response(404, json={"code": "user.not_found", "detail": "there is no such route"})
        sent.append(request.read())
        return httpx2.Response(200, json={})

    with RemotePlatform(Place("http://gateway", "key"), httpx2.MockTransport(gateway)) as remote:
        remote.retry("r-1", "read", all=each)
    assert (b"all" in sent[0]) is each, "an older gateway refuses a field that it does not know"
    told: list[bool] = []
    platform = SimpleNamespace(retry=lambda run, task, by, all, **_: told.append(all) or {})
    Retry.model_validate_json(sent[0]).perform(platform, "r-1", SimpleNamespace(person="user:ada"))
    assert told == [each]
