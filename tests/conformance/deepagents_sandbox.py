"""`SandboxIntegrationTests` of langchain-tests, for `scripts/conformance deepagents`.

Each operation on the backend is one durable turn of the same conversation. A synchronous one runs in a thread of that turn.
"""

from __future__ import annotations

import asyncio
import functools
import importlib.util
import inspect
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from anyio.from_thread import start_blocking_portal

import aip
from aip.adapters.deepagents import WorkspaceBackend
from aip.runtime.guard.conversations import conversation_key
from aip.testing import platform
from aip.testing.local_platform import CREDENTIALS

FOLDER = Path(os.environ["AIP_LANGCHAIN_TESTS"])
CALL_S = 600.0

operations: list[Callable[[], Any]] = []
results: dict[int, Any] = {}


def suite() -> Any:
    """The one module, without its package, which imports the plug-ins that other suites need."""
    sys.path.append(str(FOLDER))
    importlib.import_module("langchain_tests")
    sys.path.pop()
    name = "langchain_tests.integration_tests.sandboxes"
    spec = importlib.util.spec_from_file_location(name, FOLDER / f"{name.replace('.', '/')}.py")
    assert spec is not None
    assert spec.loader is not None
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    return module


class User(aip.Agent):
    workspace = True
    reentrant = True

    @aip.capability(durable=True)
    def blocking(self, number: int) -> None:
        results[number] = operations[number]()

    @aip.capability(durable=True)
    async def awaiting(self, number: int) -> None:
        results[number] = await operations[number]()


class InTurns:
    """The backend as the suite sees it. `start` makes a call of `User`, and returns its future."""

    def __init__(self, start: Callable[[str, int], Any]) -> None:
        self._start = start

    def __getattr__(self, name: str) -> Any:
        method = getattr(WorkspaceBackend(), name)

        def numbered(given: Any, named: Any) -> int:
            operations.append(functools.partial(method, *given, **named))
            return len(operations) - 1

        def blocking(*given: Any, **named: Any) -> Any:
            self._start("blocking", number := numbered(given, named)).result()
            return results.pop(number)

        async def awaiting(*given: Any, **named: Any) -> Any:
            await asyncio.wrap_future(self._start("awaiting", number := numbered(given, named)))
            return results.pop(number)

        return awaiting if inspect.iscoroutinefunction(method) else blocking


class TestWorkspace(suite().SandboxIntegrationTests):
    @pytest.fixture(scope="class")
    def sandbox(self) -> Iterator[InTurns]:
        user = f"user/{conversation_key(CREDENTIALS.owner, 'suite')}"
        with start_blocking_portal() as portal, portal.wrap_async_context_manager(platform(User)) as running:
            yield InTurns(
                lambda capability, number: portal.start_task_soon(
                    running.call_with, user, capability, {"number": number}, CALL_S, {}
                )
            )
