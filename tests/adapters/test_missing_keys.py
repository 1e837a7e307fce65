"""A program makes its vendors' clients at its import, without their keys."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import os
import aip, openai, pydantic_ai
from langchain_google_genai import ChatGoogleGenerativeAI
from langchain_openai import ChatOpenAI

made = [openai.OpenAI(), openai.AsyncOpenAI(), ChatOpenAI(), ChatGoogleGenerativeAI(model="gemini-3")]
made += [pydantic_ai.Agent(name) for name in ("openai:gpt-5", "anthropic:claude-haiku-4-5", "google:gemini-3")]
assert not [name for name in os.environ if name.endswith("_API_KEY")]
os.environ["OPENAI_API_KEY"] = "from-a-file"
assert openai.OpenAI().api_key == "from-a-file"
"""
EXPECTING = """
import contextlib, openai, pydantic_ai

def made(make):
    try:
        return make()
    except (openai.OpenAIError, pydantic_ai.UserError):
        return None

assert made(openai.OpenAI) is None
assert made(lambda: pydantic_ai.Agent("anthropic:claude-haiku-4-5")) is None
with contextlib.suppress(Exception):
    client = openai.OpenAI()
assert "client" not in globals()
try:
    def later():
        return openai.OpenAI()
except Exception:
    pass
later()
try:
    openai.OpenAI()
except KeyError:
    pass
"""
UNHOOKED = """
import asyncio, aip, pydantic_ai
from pydantic_ai.models import Model
from pydantic_ai.providers import Provider

class Vendor(Provider):
    __module__, name, base_url, client = "pydantic_ai.providers.vendor", "vendor", "", object()

    def __init__(self, api_key=None):
        if not api_key:
            raise pydantic_ai.UserError("Set the `VENDOR_API_KEY` environment variable")

class Large(Model):
    __module__, model_name, system = "pydantic_ai.models.vendor", "large", "vendor"

    def __init__(self, provider):
        super().__init__()
        self._provider = provider

    async def request(self, *given):
        return pydantic_ai.ModelResponse([pydantic_ai.TextPart("sent")])

assert pydantic_ai.Agent(Large(Vendor("a key"))).run_sync("Hello").output == "sent"
agent = pydantic_ai.Agent(Large(Vendor()))
try:
    raise AssertionError(agent.run_sync("Hello").output)
except aip.errors.UsageError as error:
    assert "model large has no API key" in error.message
"""
CLERK = """
import aip

class Clerk(aip.Agent):
    @aip.capability
    async def greet(self) -> None: ...
"""
LOAD = "from aip.runtime.turns.agent_type import AgentType; AgentType('clerk', 'keyless:Clerk').load()"


def loads(tmp_path: Path, program: str) -> None:
    (tmp_path / "keyless.py").write_text(program + CLERK)
    bare = {name: value for name, value in os.environ.items() if not name.endswith("_KEY")}
    done = subprocess.run(
        [sys.executable, "-c", LOAD], cwd=tmp_path, env=bare, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr


def test_a_program_loads_without_keys_and_uses_a_key_set_later(tmp_path: Path) -> None:
    loads(tmp_path, PROGRAM)


@pytest.mark.nightly
def test_code_that_expects_a_missing_key_gets_its_error(tmp_path: Path) -> None:
    loads(tmp_path, EXPECTING)


def test_no_request_of_an_sdk_without_a_hook_leaves_with_the_placeholder(tmp_path: Path) -> None:
    loads(tmp_path, UNHOOKED)
