"""Runs the program of `aip guard` next to its model proxy, which listens on a loopback port and requires a random key.

The program shares this process's terminal, file descriptors and process group. If this process is killed, the program's model
calls fail.
"""

from __future__ import annotations

import asyncio
import gc
import os
import secrets
import signal
import socket
import subprocess
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from typing import TypedDict

import msgspec
from starlette.types import ASGIApp

from aip.actors.clients.proxy_ledger import Account, Forget, ProxyLedgerClient, SharedBudget
from aip.actors.ipc.request import handlers_of
from aip.actors.records.running import find
from aip.actors.serving.guard_cell import GuardCell, Origin
from aip.actors.serving.guarded_program import CURE, VARIABLE, GuardedProgram, ToolSteps, enclosing_program
from aip.actors.serving.model_proxy import KINDS, ModelProxy
from aip.actors.serving.proxy_transcript import ProxyTranscript

from ...base.ids import GUARDED
from ...base.system import raise_open_files
from ...errors import AIPError, UsageError
from ...gateway.mounts.proxy_http import HttpReply, keyed_app
from ...models.meter import reasoning_allowance
from ...models.proxy.request import ProxyRequest
from ...runtime.transcripts.transcript import Work
from ..framework.server import LOOPBACK, http_server, listen, url_of
from ..framework.session import Session
from .vendors import Vendors

CONNECTIONS_MAX = 4_000
KEEP_ALIVE_S = 75  # Longer than the time for which clients keep idle connections.
END_S = 5.0  # The timeout for each of the final writes to the platform.
# The lifetime of a program's budget account, in case `aip guard` is killed before deleting it. No program runs this long.
KEPT_S = 3_660 * 86_400
UNPRICED_SHOWN_MAX = 10
FROM_KEYBOARD = (signal.SIGINT, signal.SIGQUIT)
PASSED_ON = (*FROM_KEYBOARD, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


class GuardSummary(TypedDict):
    address: str
    exit_code: int
    budget: dict[str, int]
    spent: dict[str, int]
    account: str | None
    account_spent: dict[str, int] | None
    estimated_calls: int
    shortened_answers: int
    unpriced_models: list[str]
    transcript: str | None
    warnings: list[str]


async def run_guarded(
    session: Session,
    command: Sequence[str],
    name: str,
    shared: str | None,
    limits: dict[str, int],
    vendors: Vendors,
) -> GuardSummary:
    """Run a command behind the proxy and report its spending. `shared` names an account that outlives the command."""
    if outer := enclosing_program():
        raise UsageError(
            f"this command is already guarded, as {outer.address}", hint="run it without `aip guard`"
        )
    warnings: list[str] = []

    def warn(text: str) -> None:
        if text not in warnings:
            warnings.append(text)
            if not session.machine:
                session.say(f"warning: {text}")

    for text in vendors.warnings():
        warn(text)
    if find(session.home) is None and not session.machine:
        session.say("no platform is running: starting one")
    kind = GUARDED + name
    cell = GuardCell(session.home, [kind, *KINDS])
    address = cell.address(kind)
    private = Account(f"{kind}:{secrets.token_hex(6)}", limits, kept_until_s=time.time() + KEPT_S)
    account = Account(f"account:{shared}", limits) if shared else private
    try:
        cell.open()
        await cell.joined()
        transcript = ProxyTranscript(
            cell.steps, Work(id="", agent=address, capability="run", person=cell.owner)
        )
        proxy, tools = (
            ModelProxy(cell, SharedBudget(cell.ledger, account, CURE), transcript),
            ToolSteps(transcript),
        )
        cell.methods.update(handlers_of(tools))
        origin, unpriced = Origin(cell.name, address, account=account.name), set[str]()

        async def forward(request: ProxyRequest, reply: HttpReply, key: str | None = None) -> None:
            upstream = vendors.upstream(request.vendor, key)
            if limits and reasoning_allowance(request.model, request.effort):
                warn(
                    "the model's vendor does not limit its reasoning, so calls in progress can pass the budget"
                )
            await proxy.forward(origin, upstream, request, reply)
            if (
                request.api != "free"
                and len(unpriced) < UNPRICED_SHOWN_MAX
                and not upstream.config(request.model).prices
            ):
                unpriced.add(request.model)

        key, port = f"sk-aip-{secrets.token_urlsafe()}", listen(LOOPBACK, 0)
        program = GuardedProgram(str(session.home.root.absolute()), cell.name, address, account)
        environment = vendors.environment(url_of(port), key) | {
            VARIABLE: msgspec.json.encode(program).decode()
        }
        # The command line is not logged, since its arguments may contain secrets.
        cell.note("guard.started", address, {"person": cell.owner, "account": account.name, "budget": limits})
        if not session.machine:
            session.say(f"aip: guarding {address}; to stop its calls: aip kill {address}")
        gc.freeze()  # A full garbage collection of all imported objects would stall calls in progress.
        others = {k: partial(forward, key=k) for _, k in vendors.upstreams if k}
        async with _serving(keyed_app(forward, key, others), port):
            code = await run_child(command, environment)
        spent, total = {**proxy.spent, "tool_calls": tools.paid}, None
        ended = {"exit_code": code, "spent": spent}
        cell.note("guard.ended", address, {"person": cell.owner, "transcript": transcript.last_id, **ended})
        if not shared:
            cell.ledger.submit(Forget(account.name))
        try:
            async with asyncio.timeout(END_S):
                await transcript.end("failed" if code else "succeeded", ended)
                await cell.ledger.flush()
                total = await ProxyLedgerClient(cell.peers()).budget_used(account.name) if shared else None
        except AIPError, TimeoutError:
            session.say("warning: the platform does not answer, so the transcript may lack its end")
            if shared:
                session.say(
                    f"warning: the account {shared} may be charged the last calls' whole reservations"
                )
    finally:
        await cell.leave(END_S)
        for vendor_api in vendors.upstreams.values():
            await vendor_api.close()
    return {
        "address": address,
        "exit_code": code,
        "budget": limits,
        "spent": spent,
        "account": shared,
        "account_spent": total,
        "estimated_calls": proxy.estimated,
        "shortened_answers": proxy.shortened,
        "unpriced_models": sorted(unpriced),
        "transcript": transcript.last_id or None,
        "warnings": warnings,
    }


@asynccontextmanager
async def _serving(app: ASGIApp, port: socket.socket) -> AsyncIterator[None]:
    raise_open_files(2 * CONNECTIONS_MAX + 256)
    server = http_server(
        app, 1, lifespan="off", ws="none", proxy_headers=False, limit_concurrency=CONNECTIONS_MAX
    )
    server.config.timeout_keep_alive = KEEP_ALIVE_S
    server.capture_signals = nullcontext  # Signals belong to the guarded program, not to uvicorn.
    serving = asyncio.create_task(server.serve([port]))
    try:
        yield
    finally:
        server.should_exit = True
        # Any open connections belong to processes that the program left running.
        for connection in list(server.server_state.connections):
            connection.transport.abort()
        await serving


async def run_child(command: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run the command, forwarding signals to it, and return its exit code (128 + N if signal N killed it)."""

    def pass_on(number: int) -> None:
        # Do not forward a keyboard signal in the foreground: the terminal already sends it to the whole process group.
        if number not in FROM_KEYBOARD or not _is_in_foreground():
            child.send_signal(number)

    for number in PASSED_ON:
        # A signal ignored here, as under `nohup`, stays ignored in the program.
        if signal.getsignal(number) != signal.SIG_IGN:
            asyncio.get_running_loop().add_signal_handler(number, pass_on, number)
    try:
        child = subprocess.Popen(command, env=environment, close_fds=False)  # noqa: ASYNC220, S603 - the user's command
    except OSError as error:
        raise UsageError(
            f"cannot start {command[0]}: {error.strerror}", hint="put the script's interpreter in front of it"
        ) from None
    code = await asyncio.to_thread(child.wait)
    return code if code >= 0 else 128 - code


def _is_in_foreground() -> bool:
    with suppress(OSError), open(os.ctermid(), "rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False
