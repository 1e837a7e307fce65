"""The name of a guarded server comes from its package, and never from a word that may be a secret."""

from __future__ import annotations

import pytest
from hypothesis import given, strategies as st

from aip.base.ids import TYPE, plain_type
from aip.protocols.mcp.server_name import NAME, server_name


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("npx -y some-files-server /data", "some-files"),
        ("npx -y @modelcontextprotocol/server-filesystem@2026.8.31 /data", "filesystem"),
        ("uvx --from git+https://token@example.org/x mcp-server-git --repository /data", "git"),
        ("uv run --directory /data weather.py", "weather"),
        ("python -m mcp_server_time", "time"),
        ("python3.12 /data/notes/server.py", "notes"),
        ("node /data/notes/dist/index.js", "notes"),
        ("docker run -i --rm -e GITHUB_TOKEN -v /a:/b ghcr.io/github/github-mcp-server:1", "github"),
        ("/usr/bin/mcp-server-git", "git"),
        ("npx facade00", "facade00-server"),
        ("python -c print('secret')", "python"),
        ("./secret=1", "secret-1"),
    ],
)
def test_the_name_is_that_of_the_package(command: str, name: str) -> None:
    assert server_name(command.split()) == name


@given(st.lists(st.text(max_size=20) | st.sampled_from(["npx", "docker", "-m", "python"]), min_size=1))
def test_any_command_gives_a_name_that_an_agent_can_have(command: list[str]) -> None:
    name = server_name(command)
    assert NAME.match(name)
    assert TYPE.match(f"tools.{name}")
    assert plain_type(f"tools.{name}") == f"tools.{name}"
