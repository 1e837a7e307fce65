"""A program makes its vendors' clients at its import, without their keys."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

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

class Clerk(aip.Agent):
    @aip.capability
    async def greet(self) -> None: ...
"""
LOAD = "from aip.runtime.turns.agent_type import AgentType; AgentType('clerk', 'keyless:Clerk').load()"


def test_a_program_loads_without_keys_and_a_later_real_one_counts(tmp_path: Path) -> None:
    (tmp_path / "keyless.py").write_text(PROGRAM)
    bare = {name: value for name, value in os.environ.items() if not name.endswith("_KEY")}
    done = subprocess.run(
        [sys.executable, "-c", LOAD], cwd=tmp_path, env=bare, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
