"""Which exceptions leave an effect in doubt (E4), as real clients raise them against a server on loopback."""

from __future__ import annotations

import asyncio
import json
import re
import smtplib
import socket
import sqlite3
import subprocess
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import chain

import pytest

import aip
from aip.actors.launch.ray_head import free_port
from aip.errors import AgentFailed, DeadlineExceeded, Denied, EffectInDoubt
from aip.governance.effects.connector import EffectFailed
from aip.runtime.agent_error import agent_error
from aip.runtime.unknown_outcome import leaves_unknown, was_never_sent
from aip.testing import ScriptedModel, platform, tool_call


def outcome(error: BaseException) -> str:
    assert not (leaves_unknown(error) and was_never_sent(error))
    return "unknown" if leaves_unknown(error) else "never sent" if was_never_sent(error) else "refused"


def outcome_of(action: Callable[..., object], *args: object) -> str:
    with pytest.raises(Exception) as raised:
        action(*args)
    return outcome(raised.value)


@pytest.fixture(autouse=True)
def only_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")


@contextmanager
def server(talk: Callable[[socket.socket], None] | None) -> Iterator[int]:
    """A port at which `talk` serves each connection. Without it, connections are refused."""

    def serve() -> None:
        with suppress(OSError):
            while True:
                with listener.accept()[0] as client, suppress(OSError):
                    talk(client)

    if talk is None:
        yield free_port()
        return
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        try:
            yield listener.getsockname()[1]
        finally:
            # `close` alone leaves the thread in `accept`, where a signal makes it listen on the descriptor's next owner.
            with suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)


# HTTP -------------------------------------------------------------------------------------------------------------------


def answer(status: int, body: object = None) -> bytes:
    data = body if isinstance(body, bytes) else json.dumps(body or {"error": {"message": "no"}}).encode()
    return b"HTTP/1.1 %d X\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (status, len(data), data)


@contextmanager
def provider(*answers: bytes | None) -> Iterator[str]:
    """The address of a service that gives these answers in turn, and the last one from then on. None is silence."""
    waiting = list(answers)

    def talk(client: socket.socket) -> None:
        client.recv(65_536)
        if (data := waiting.pop(0) if len(waiting) > 1 else waiting[0]) is not None:
            client.sendall(data)
            client.shutdown(socket.SHUT_WR)
        while client.recv(65_536):
            pass

    with server(talk if answers else None) as port:
        yield f"http://127.0.0.1:{port}"


CASES = {
    "no server": ([], "never sent"),
    "silent": ([None], "unknown"),
    "closed": ([b""], "unknown"),
    "cut short": ([b"HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n{"], "unknown"),
    **{str(status): ([answer(status)], "unknown") for status in (408, 500, 502, 503, 504, 524)},
    **{str(status): ([answer(status)], "refused") for status in (402, 404, 429, 501)},
}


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


def by_stripe(url: str, timeout_s: float = 30) -> None:
    import stripe

    client = stripe.StripeClient(
        "made-up",
        base_addresses={"api": url},
        max_network_retries=0,
        http_client=stripe.RequestsClient(timeout=(30, timeout_s)),
    )
    client.v1.refunds.create({"charge": "ch_1"})


def by_botocore(url: str, timeout_s: float = 30, attempts: int = 1) -> None:
    import botocore.config
    import botocore.session

    config = botocore.config.Config(
        read_timeout=timeout_s, retries={"total_max_attempts": attempts, "mode": "legacy"}
    )
    client = botocore.session.Session().create_client(
        "dynamodb",
        "us-east-1",
        endpoint_url=url,
        aws_access_key_id="made-up",
        aws_secret_access_key="made-up",
        config=config,
    )
    client.put_item(TableName="refunds", Item={"id": {"S": "1"}})


def by_azure(url: str, timeout_s: float) -> None:
    from azure.core import PipelineClient
    from azure.core.rest import HttpRequest

    with PipelineClient(url, retry_total=0) as client:
        client.send_request(HttpRequest("POST", url), read_timeout=timeout_s).raise_for_status()


def by_google(url: str, timeout_s: float) -> None:
    import requests
    from google.api_core.exceptions import from_http_response

    raise from_http_response(requests.post(url, timeout=(30, timeout_s)))


CLIENTS = [by_urllib, by_requests, by_httpx, by_async_httpx, by_aiohttp]
CLIENTS += [by_openai, by_stripe, by_botocore, by_azure, by_google]


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("post", CLIENTS)
def test_only_a_certain_refusal_is_not_in_doubt(post: Callable[[str, float], None], case: str) -> None:
    answers, expected = CASES[case]
    with provider(*answers) as url:
        assert outcome_of(post, url, 0.1 if case == "silent" else 30.0) == expected


def aws(status: int, code: str) -> bytes:
    return answer(status, {"__type": f"com.amazonaws.dynamodb.v20120810#{code}", "message": "timed out"})


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        ([aws(400, "ConditionalCheckFailedException")], "refused"),
        ([aws(400, "ProvisionedThroughputExceededException")], "refused"),
        ([aws(503, "RequestLimitExceeded")], "refused"),
        ([aws(500, "InternalServerError")], "unknown"),
        ([aws(400, "TransactionInProgressException")], "unknown"),
        ([b"", aws(400, "ConditionalCheckFailedException")], "unknown"),
    ],
)
def test_the_code_of_an_aws_error_and_its_earlier_tries_count(answers: list[bytes], expected: str) -> None:
    with provider(*answers) as url:
        assert outcome_of(by_botocore, url, 30, 2) == expected


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (answer(402, {"error": {"type": "card_error", "message": "Your bank timed out."}}), "refused"),
        (
            answer(409, {"error": {"type": "invalid_request_error", "code": "idempotency_key_in_use"}}),
            "unknown",
        ),
        (answer(200, b"<html>"), "unknown"),
    ],
)
def test_stripe_may_have_acted_without_a_server_error(data: bytes, expected: str) -> None:
    with provider(data) as url:
        assert outcome_of(by_stripe, url) == expected


def test_a_status_that_urllib3_has_retried_and_forgotten_is_in_doubt() -> None:
    import requests
    import urllib3

    retry = urllib3.Retry(1, allowed_methods=None, status_forcelist=[500])
    with provider(answer(500)) as url, requests.Session() as session:
        session.mount("http://", requests.adapters.HTTPAdapter(max_retries=retry))
        assert outcome_of(session.post, url) == "unknown"


@pytest.mark.parametrize(
    ("first", "expected"), [("500", "unknown"), ("404", "refused"), ("no server", "never sent")]
)
def test_a_fallback_that_cannot_connect_does_not_hide_the_first_try(first: str, expected: str) -> None:
    def pay(url: str, fallback: str) -> None:
        try:
            by_requests(url, 30)
        except OSError:
            by_httpx(fallback, 30)

    with provider(*CASES[first][0]) as url, provider() as fallback:
        assert outcome_of(pay, url, fallback) == expected


async def test_a_model_cannot_repeat_a_refund_that_got_a_500() -> None:
    urls = []

    class Support(aip.LLMAgent):
        model = "writer"

        @aip.capability(effect=True)
        def refund(self) -> None:
            """Pay the charge back."""
            urls.append(url)
            by_stripe(url)

    model = ScriptedModel("writer", tool_call("refund"), tool_call("refund"), "Done.")
    with provider(answer(500)) as url:
        async with platform(Support, model) as p:
            with pytest.raises(EffectInDoubt):
                await p.call("support/a", "ask", prompt="Refund me.")
    assert len(urls) == 1


# Other protocols --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        *((code, "unknown") for code in ("UNKNOWN", "INTERNAL", "UNAVAILABLE", "DEADLINE_EXCEEDED")),
        *((code, "refused") for code in ("NOT_FOUND", "INVALID_ARGUMENT", "PERMISSION_DENIED")),
    ],
)
def test_the_code_of_grpc_decides(code: str, expected: str) -> None:
    import grpc

    pay = grpc.unary_unary_rpc_method_handler(lambda _, call: call.abort(grpc.StatusCode[code], "timed out"))
    with ThreadPoolExecutor(1) as threads:
        bank = grpc.server(threads, [grpc.method_handlers_generic_handler("Bank", {"Pay": pay})])
        port = bank.add_insecure_port("127.0.0.1:0")
        bank.start()
        try:
            with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
                assert outcome_of(channel.unary_unary("/Bank/Pay"), b"") == expected
        finally:
            bank.stop(None).wait()


@pytest.mark.parametrize(
    ("replies", "expected"),
    [
        (None, "never sent"),
        ({b"greeting": b"421 too busy"}, "never sent"),
        ({b"rcpt": b"550 no such user"}, "refused"),
        ({b".": b"554 the scan timed out"}, "refused"),
        ({b".": None}, "unknown"),
        ({b"quit": b"421 shutting down"}, "unknown"),
    ],
    ids=repr,
)
def test_a_mail_that_may_have_been_accepted_is_in_doubt(replies: dict | None, expected: str) -> None:
    def talk(client: socket.socket) -> None:
        usual = {b"greeting": b"220 hi", b"data": b"354 go on", b"quit": b"221 bye"}
        with client.makefile("rb") as lines:
            for line in chain([b"greeting"], lines):
                if (reply := (usual | replies).get(line.split()[0].lower(), b"250 ok")) is None:
                    return
                if line != b"text\r\n":
                    client.sendall(reply + b"\r\n")

    def send(port: int) -> None:
        with smtplib.SMTP("127.0.0.1", port, "localhost") as mail:
            mail.sendmail("a@example.org", ["b@example.org"], "text")

    with server(replies and talk) as port:
        assert outcome_of(send, port) == expected


def redis_server(reply: bytes | None) -> Callable[[socket.socket], None]:
    """Give this reply to INCRBY. An empty one closes the connection, and None is silence."""

    def talk(client: socket.socket) -> None:
        while request := client.recv(65_536):
            if b"INCRBY" not in request:
                client.sendall(b"+OK\r\n" * len(re.findall(rb"\*\d+\r\n", request)))
            elif reply == b"":
                return
            elif reply is not None:
                client.sendall(reply)

    return talk


def by_redis(port: int, timeout_s: float = 30) -> None:
    import redis

    with redis.Redis("127.0.0.1", port, socket_timeout=timeout_s, retry=None, protocol=2) as client:
        client.incrby("refunds")


def by_async_redis(port: int, timeout_s: float) -> None:
    from redis.asyncio import Redis

    async def count() -> None:
        async with Redis(
            host="127.0.0.1",
            port=port,
            socket_connect_timeout=30,
            socket_timeout=timeout_s,
            retry=None,
            protocol=2,
        ) as client:
            await client.incrby("refunds")

    asyncio.run(count())


@pytest.mark.parametrize("count", [by_redis, by_async_redis])
def test_redis_is_in_doubt_unless_it_answers_or_was_never_reached(
    count: Callable[[int, float], None],
) -> None:
    for talk, timeout_s, expected in [
        (None, 30, "never sent"),
        (redis_server(b""), 30, "unknown"),
        (redis_server(None), 0.1, "unknown"),
        (redis_server(b"-ERR value is not an integer or out of range\r\n"), 30, "refused"),
    ]:
        with server(talk) as port:
            assert outcome_of(count, port, timeout_s) == expected


def test_a_connection_that_is_lost_after_another_was_refused_is_in_doubt() -> None:
    def mail_or_queue(mail_port: int, redis_port: int) -> None:
        try:
            smtplib.SMTP("127.0.0.1", mail_port)
        except ConnectionRefusedError:
            by_redis(redis_port)

    with server(redis_server(b"")) as redis_port, server(None) as mail_port:
        assert outcome_of(mail_or_queue, mail_port, redis_port) == "unknown"


# Wrapping ---------------------------------------------------------------------------------------------------------------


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


def because(cause: BaseException, error: BaseException) -> BaseException:
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (because(ConnectionRefusedError(), RuntimeError("the bank is down")), "never sent"),
        (because(ConnectionRefusedError(), AgentFailed("the bank is down")), "never sent"),
        (ExceptionGroup("", [ConnectionRefusedError(), socket.gaierror()]), "never sent"),
        (ExceptionGroup("", [ConnectionRefusedError(), ValueError()]), "refused"),
        (during(ConnectionRefusedError(), ValueError()), "refused"),
        (during(KeyError("receipt"), ConnectionRefusedError()), "refused"),
        (OSError("connection refused"), "refused"),
        (TimeoutError("connection refused"), "unknown"),
    ],
    ids=repr,
)
def test_only_a_failure_to_connect_and_its_wrappers_were_never_sent(
    error: BaseException, expected: str
) -> None:
    assert outcome(error) == expected


def test_the_exception_that_was_being_handled_before_does_not_count() -> None:
    earlier = TimeoutError()
    assert was_never_sent(during(earlier, ConnectionRefusedError()), earlier)


def test_errors_that_wrap_each_other_are_judged() -> None:
    one, other = ValueError(), TimeoutError()
    one.__cause__, other.__cause__ = other, one
    assert leaves_unknown(one)
