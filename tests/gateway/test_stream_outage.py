"""A remote client follows a stream across the restart of a process behind the gateway."""

import httpx2
import pytest

from aip.client import remote
from aip.client.interface import Place
from aip.errors import PlatformUnavailable
from aip.gateway.requests import _problem_event

FIRST = b'id: 1\ndata: {"type": "text"}\n\n'
LAST = b'id: 2\ndata: {"type": "end"}\n\nevent: end\ndata: {}\n\n'
LOST = _problem_event(PlatformUnavailable("broker-2 did not answer for 30 s", peer="broker-2"))


def follow(answers, cursors):
    def gateway(request):
        cursors.append(request.url.params.get("after"))
        return httpx2.Response(200, headers={"Content-Type": remote.EVENTS}, content=answers(len(cursors)))

    with remote.RemotePlatform(Place("http://gateway", "key"), httpx2.MockTransport(gateway)) as platform:
        return [event["type"] for event in platform.chat.events("c-1", "t-1")]


def test_the_stream_goes_on_after_its_last_event():
    cursors = []
    assert follow(lambda count: FIRST + LOST if count == 1 else LAST, cursors) == ["text", "end"]
    assert cursors == [None, "1"]


def test_a_process_that_stays_away_ends_the_stream(monkeypatch):
    monkeypatch.setattr(remote, "AGAIN_S", remote.PAUSE_S / 2)
    with pytest.raises(PlatformUnavailable, match="broker-2 did not answer"):
        follow(lambda count: LOST, [])
