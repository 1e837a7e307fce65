"""A fake endpoint as every vendor's base URL, and an agent that runs a test's program in its turn."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from scripted_server import Reply, Server, scripted

import aip
from aip.orchestration.stored_runs.transcript_view import view
from aip.testing import TestPlatform, configured

CHOICE = {"index": 0, "message": {"role": "assistant", "content": "from the vendor"}, "finish_reason": "stop"}
ANSWER = {"id": "a", "object": "chat.completion", "created": 1, "model": "gpt-4o", "choices": [CHOICE]}


@contextmanager
def vendors(monkeypatch: pytest.MonkeyPatch, *script: Any) -> Iterator[Server]:
    with scripted(*script or [Reply(ANSWER)]) as server:
        root = server.url.removesuffix("/v1")
        for name, url in {"OPENAI": server.url, "ANTHROPIC": root, "GOOGLE_GEMINI": root}.items():
            monkeypatch.setenv(f"{name}_BASE_URL", url)
        for name in ("OPENAI", "ANTHROPIC", "GOOGLE"):
            monkeypatch.setenv(f"{name}_API_KEY", "of-the-author")
        monkeypatch.setenv("OPENAI_AGENTS_DISABLE_TRACING", "1")
        yield server


def running(program: Callable[..., Any]) -> Any:
    """The agent `app`: `durable` and `plain` await `program(ctx)`, and `in_thread` calls it."""

    class App(aip.Agent):
        @aip.capability(durable=True)
        async def durable(self, ctx: aip.Context) -> Any:
            return await program(ctx)

        @aip.capability
        async def plain(self, ctx: aip.Context) -> Any:
            return await program(ctx)

        @aip.capability
        def in_thread(self, ctx: aip.Context) -> Any:
            return program(ctx)

    return configured(App, "app")


def reported(p: TestPlatform, kind: str = "passed") -> list[tuple[str, str]]:
    return [(detail["what"], detail["why"]) for _, detail in p.audit.of(f"ungoverned.{kind}")]


def transcript(p: TestPlatform) -> Any:
    (log,) = p.steps.table.logs.values()
    return view(log)
