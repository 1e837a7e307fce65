"""Which exceptions leave an effect in doubt (E4), as real clients raise them against a server on loopback."""

from __future__ import annotations

import asyncio
import smtplib
import socket
import sqlite3
import subprocess
import threading
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import pytest

from aip.errors import AgentFailed, DeadlineExceeded, Denied
from aip.governance.effects.connector import EffectFailed
from aip.runtime.agent_error import agent_error
from aip.runtime.unknown_outcome import leaves_unknown, was_never_sent

ANSWERS = {
    "silent": None,
    "closed": b"",
    "cut short": b"HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n{",
    "504": b"HTTP/1.1 504 Gateway Timeout\r\nContent-Length: 0\r\n\r\n",
    "declined": b"HTTP/1.1 402 Payment Required\r\nContent-Length: 0\r\n\r\n",
    "refused": None,
}


@contextmanager
def provider(how: str) -> Iterator[str]:
    def serve() -> None:
        with suppress(OSError), server.accept()[0] as client:
            client.recv(65_536)
            if (answer := ANSWERS[how]) is not None:
                client.sendall(answer)
                client.shutdown(socket.SHUT_WR)
            while client.recv(65_536):
                pass

    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        if how != "refused":
            server.listen()
            threading.Thread(target=serve, daemon=True).start()
        yield f"http://127.0.0.1:{server.getsockname()[1]}"


def by_urllib(url: str, timeout_s: float) -> None:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, b"", timeout_s) as answer:
        answer.read()


def by_requests(url: str, timeout_s: float) -> None:
    pytest.importorskip("requests").post(url, timeout=(30, timeout_s)).raise_for_status()


def by_httpx(url: str, timeout_s: float) -> None:
    httpx = pytest.importorskip("httpx2")
    httpx.post(url, timeout=httpx.Timeout(30, read=timeout_s)).raise_for_status()


def by_async_httpx(url: str, timeout_s: float) -> None:
    async def post() -> None:
        async with httpx.AsyncClient(timeout=httpx.Timeout(30, read=timeout_s)) as client:
            (await client.post(url)).raise_for_status()

    httpx = pytest.importorskip("httpx2")
    asyncio.run(post())


def by_aiohttp(url: str, timeout_s: float) -> None:
    async def post() -> None:
        timeout = aiohttp.ClientTimeout(timeout_s)
        async with aiohttp.request("POST", url, timeout=timeout, raise_for_status=True) as answer:
            await answer.read()

    aiohttp = pytest.importorskip("aiohttp")
    asyncio.run(post())


def by_openai(url: str, timeout_s: float) -> None:
    openai = pytest.importorskip("openai")
    with openai.OpenAI(
        base_url=url, api_key="k", max_retries=0, timeout=openai.Timeout(30, read=timeout_s)
    ) as client:
        client.post("/", cast_to=object)


@pytest.mark.parametrize("how", ANSWERS)
@pytest.mark.parametrize("post", [by_urllib, by_requests, by_httpx, by_async_httpx, by_aiohttp, by_openai])
def test_only_a_certain_refusal_is_a_failure(
    post: Callable[[str, float], None], how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with provider(how) as url, pytest.raises(Exception) as raised:
        post(url, 0.1 if how == "silent" else 30.0)
    assert leaves_unknown(raised.value) == (how not in ("declined", "refused"))
    assert was_never_sent(raised.value) == (how == "refused")


def during(earlier: BaseException, error: BaseException) -> BaseException:
    error.__context__ = earlier
    return error


@pytest.mark.parametrize(
    ("error", "is_unknown"),
    [
        (ConnectionError("declined"), False),
        (ConnectionError("connection lost"), True),
        (ValueError("the timeout must be a number"), False),
        (FileNotFoundError(2, "No such file", "timeout.txt"), False),
        (urllib.error.URLError(socket.gaierror()), False),
        (urllib.error.URLError(TimeoutError()), True),
        (sqlite3.OperationalError("database is locked"), False),
        (smtplib.SMTPServerDisconnected(), True),
        (subprocess.TimeoutExpired("pay", 1), True),
        (ExceptionGroup("", [ValueError(), ExceptionGroup("", [BrokenPipeError()])]), True),
        (during(TimeoutError(), RuntimeError("payment failed")), True),
        (during(TimeoutError(), AgentFailed("payment failed")), True),
        (during(TimeoutError(), ConnectionRefusedError()), True),
        (during(ConnectionRefusedError(), TimeoutError()), True),
        (during(TimeoutError(), EffectFailed("checked: nothing was booked")), False),
        (DeadlineExceeded("a call"), True),
        (Denied("a call"), False),
        (agent_error(ConnectionResetError(), ""), True),
    ],
    ids=repr,
)
def test_an_unknown_outcome_is_found_however_it_is_wrapped(error: BaseException, is_unknown: bool) -> None:
    assert leaves_unknown(error) == is_unknown


def test_errors_that_wrap_each_other_are_judged() -> None:
    one, other = ValueError(), TimeoutError()
    one.__cause__, other.__cause__ = other, one
    assert leaves_unknown(one)
