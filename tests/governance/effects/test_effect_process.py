"""Programs that the operator listed: no shell, no option from a value, and an end to all of it."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, strategies as st
from pydantic import ValidationError

from aip.governance.effects.connector import EffectFailed, NotAllowed
from aip.governance.effects.process import Command, ProcessConfig, ProcessConnector
from aip.governance.effects.vault import Vault

WORD = {"word": "[a-zA-Z0-9 $;|&.-]*"}


def make_connector(
    code: str = "", tail: tuple[str, ...] = (), arguments: dict[str, str] | None = None, **config: Any
) -> Any:
    argv = (sys.executable, "-I", "-S", "-c", code, *tail) if code else tail
    command = Command(argv=argv, arguments=arguments or {})
    return ProcessConnector(
        ProcessConfig(commands={"go": command}, **config), Vault(lambda name: f"value of {name}", lambda: 0.0)
    )


async def done(connector: ProcessConnector, **arguments: str) -> Any:
    prepared = await connector.prepare(connector.check({"command": "go", "arguments": arguments}), "key", 0.0)
    try:
        prepared.commit()
        return await prepared.result()
    finally:
        await prepared.discard()


async def gone(group: int) -> None:
    """Ended is at once; gone is when its parent, which may be the system's first process, has taken notice."""
    for _ in range(1_000):
        try:
            os.killpg(group, 0)
        except ProcessLookupError:
            return
        await asyncio.sleep(0.01)
    pytest.fail("a process of the group is still there")


async def test_a_program_runs_with_its_arguments_its_environment_and_nothing_else() -> None:
    code = "import os, sys; print(sys.argv[1:]); print(sorted(os.environ.items())); sys.stderr.write('e'); sys.exit(3)"
    connector = make_connector(code, ("--to={word}",), WORD, env={"TOKEN": "Bearer secret:T"})
    answer = await done(connector, word="a b; $HOME | x")
    assert answer["exit"] == 3
    assert answer["complete"] is True
    assert answer["stderr"] == "e"
    words, environment = answer["stdout"].splitlines()
    assert words == "['--to=a b; $HOME | x']"
    assert "AIP_EFFECT_KEY" in environment
    assert "PATH" not in environment


async def test_secrets_are_redacted_from_program_output() -> None:
    connector = make_connector("import os; print(os.environ['TOKEN'])", env={"TOKEN": "secret:T"})
    assert (await done(connector))["stdout"] == "[secret]\n"


async def test_program_does_not_run_before_commit_or_after_discard(tmp_path: Path) -> None:
    connector = make_connector(f"open({str(tmp_path / 'ran')!r}, 'w')")
    prepared = await connector.prepare(connector.check({"command": "go"}), "key", 0.0)
    await prepared.discard()
    assert not (tmp_path / "ran").exists()


async def test_process_that_dies_before_the_commit_runs_nothing(tmp_path: Path) -> None:
    connector = make_connector(f"open({str(tmp_path / 'ran')!r}, 'w')")
    prepared = await connector.prepare(connector.check({"command": "go"}), "key", 0.0)
    prepared._end_group()
    await prepared._process.wait()
    with pytest.raises(EffectFailed):
        prepared.commit()
    await prepared.discard()
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [({}, "exactly"), ({"word": "x", "more": "y"}, "exactly"), ({"word": "a\nb"}, "fit"), ({"word": "ü"}, "fit"),
     ({"word": "x" * 5_000}, "fit"), ({"word": "--force"}, "option"), ({"word": "-x"}, "option")],
)  # fmt: skip
def test_an_argument_that_does_not_fit_is_refused(arguments: dict[str, str], problem: str) -> None:
    connector = make_connector(tail=("/bin/echo", "{word}"), arguments=WORD)
    with pytest.raises(NotAllowed, match=problem):
        connector.check({"command": "go", "arguments": arguments})


@given(st.text(max_size=20))
def test_a_value_stays_one_word_and_never_becomes_an_option(value: str) -> None:
    connector = make_connector(tail=("/bin/echo", "{word}", "fixed"), arguments=WORD)
    try:
        wish = connector.check({"command": "go", "arguments": {"word": value}})
    except NotAllowed:
        return
    words = connector.config.commands["go"].words(wish.arguments)
    assert words == ["/bin/echo", value, "fixed"]
    assert not value.startswith("-")


def test_value_that_looks_like_a_placeholder_is_not_expanded() -> None:
    command = Command(argv=("/bin/echo", "{a}", "{b}"), arguments={"a": ".*", "b": ".*"})
    assert command.words({"a": "{b}", "b": "x"}) == ["/bin/echo", "{b}", "x"]


@pytest.mark.parametrize(
    ("argv", "arguments"),
    [(("echo",), {}), (("/bin/{x}",), {"x": "a"}), (("/bin/echo", "{x}"), {}), (("/bin/echo",), {"x": "a"}), ((), {}),
     (("/bin/echo", "{x}"), {"x": "(a+)+"}), (("/bin/echo", "{x}"), {"x": "("})],
)  # fmt: skip
def test_inconsistent_command_configuration_is_refused(argv: Any, arguments: Any) -> None:
    with pytest.raises(ValidationError):
        Command(argv=argv, arguments=arguments)


def test_unlisted_command_error_lists_the_allowed_ones() -> None:
    with pytest.raises(NotAllowed) as caught:
        make_connector(tail=("/bin/echo",)).check({"command": "rm"})
    assert "go" in caught.value.hint


async def test_output_beyond_the_limit_is_truncated_and_flagged() -> None:
    answer = await done(make_connector("print('x' * 1_000_000)", output_bytes_max=1_000))
    assert (answer["exit"], answer["stdout"], answer["complete"]) == (0, "x" * 1_000, False)


async def test_a_program_that_does_not_exist_was_not_run() -> None:
    with pytest.raises(EffectFailed, match="could not be run"):
        await done(make_connector(tail=("/nonexistent/program",)))


async def test_a_program_that_was_ended_by_a_signal_is_in_doubt() -> None:
    with pytest.raises(ChildProcessError, match="signal 9"):
        await done(make_connector("import os, signal; os.kill(os.getpid(), signal.SIGKILL)"))


async def test_memory_file_and_core_limits_are_applied() -> None:
    answer = await done(make_connector("x = bytearray(2**30)", memory_bytes=2**28))
    assert "MemoryError" in answer["stderr"]
    code = "import resource as r; print(r.getrlimit(r.RLIMIT_NOFILE)[0], r.getrlimit(r.RLIMIT_CORE)[0])"
    assert (await done(make_connector(code, files=64)))["stdout"] == "64 0\n"


async def test_leftover_child_processes_are_killed_without_waiting() -> None:
    code = "import os, time\nif os.fork(): print(os.getpid(), flush=True)\nelse: time.sleep(600)"
    answer = await done(make_connector(code))
    await gone(int(answer["stdout"]))


async def test_a_program_that_is_given_up_is_ended_with_its_group(tmp_path: Path) -> None:
    started = tmp_path / "started"
    code = f"import os, time\nif os.fork(): open({str(started)!r}, 'w').write(str(os.getpgid(0)))\ntime.sleep(600)"
    connector = make_connector(code)
    prepared = await connector.prepare(connector.check({"command": "go"}), "key", 0.0)
    prepared.commit()
    waiting = asyncio.ensure_future(prepared.result())
    while not (started.exists() and started.read_text()):
        await asyncio.sleep(0.01)
    waiting.cancel()
    await asyncio.wait([waiting])
    group = int(started.read_text())
    await prepared.discard()
    await gone(group)


def test_description_shows_the_command_line() -> None:
    connector = make_connector(tail=("/usr/bin/deploy", "--env", "{word}"), arguments=WORD)
    wish = connector.check({"command": "go", "arguments": {"word": "staging"}})
    assert connector.describe(wish) == "run /usr/bin/deploy --env staging"
