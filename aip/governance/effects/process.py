"""The process connector, which runs programs from the operator's list without a shell. Each argument must match a pattern.

    deploy:
      connector: process
      commands:
        release:
          argv: [/usr/local/bin/deploy, --env, "{env}", --version=v{version}]
          arguments: {env: "staging|production", version: '[0-9]+\\.[0-9]+'}

    ctx.effect("deploy", {"command": "release", "arguments": {"env": "staging", "version": "1.4"}})
    → {"exit": 0, "stdout": "…", "stderr": "…", "complete": true}

An argument is refused unless the whole value matches its pattern. If a value starts an item of `argv`, it may not begin with a
dash. So no value becomes an option.

The program runs in its own session under resource limits, and sees only the configured environment variables. Its whole process
group is killed when the program ends or the effect's deadline passes. A launcher (`process_gate.py`) starts first, and waits
for one byte on a pipe. The gateway sends that byte to commit the effect, so the program cannot run any earlier.

Any exit code is a known outcome. If the program had to be killed, the effect's outcome is unknown. Output beyond
`output_bytes_max` is read and dropped. This is not a sandbox: the program can use the same files and network as the gateway's
user.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import sys
from pathlib import Path
from typing import Any, ClassVar, Literal

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from ...base.system import is_linux
from .connector import ConnectorConfig, EffectFailed, NotAllowed, Prepared, Request
from .vault import Vault

COMMANDS_MAX = 256
WORDS_MAX = 64
VALUE_CHARS_MAX = 4_096
PATTERN_CHARS_MAX = 500
OUTPUT_BYTES_MAX = 4 * 2**20
MEMORY_BYTES = 2 * 2**30
START_S = 10.0  # The time allowed for the launcher script to become ready, even on a busy machine.
_POLL_S = 0.02
_GATE = Path(__file__).with_name("process_gate.py")
_PLACEHOLDER = re.compile(r"\{([a-z][a-z0-9_]*)\}")
# Nested quantifiers can make a backtracking matcher run forever, and argument patterns do not need them.
_NESTED = re.compile(r"\([^()]*[*+}][^()]*\)[*+{]")
_ENVIRONMENT = re.compile(r"[A-Za-z_][A-Za-z0-9_]*\Z")


class Command(BaseModel):
    """One program, with placeholders that a request fills."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    argv: tuple[str, ...] = Field(min_length=1, max_length=WORDS_MAX)
    arguments: dict[str, str] = Field(default_factory=dict)

    @field_validator("arguments")
    @classmethod
    def _are_patterns(cls, value: dict[str, str]) -> dict[str, str]:
        for name, pattern in value.items():
            if len(pattern) > PATTERN_CHARS_MAX or _NESTED.search(pattern):
                raise ValueError(
                    f"{name}: the pattern must be short, without repeats inside repeats (nested quantifiers)"
                )
            try:
                re.compile(pattern)
            except re.error as error:
                raise ValueError(f"{name}: not a pattern: {error.msg}") from None
        return value

    @model_validator(mode="after")
    def _fits_together(self) -> Command:
        if not self.argv[0].startswith("/") or _PLACEHOLDER.search(self.argv[0]):
            raise ValueError("the program must be an absolute path, without placeholders")
        names = {name for word in self.argv for name in _PLACEHOLDER.findall(word)}
        if names != set(self.arguments):
            odd = ", ".join(sorted(names ^ set(self.arguments)))
            raise ValueError(
                f"each placeholder of argv needs a pattern, and each pattern a placeholder: {odd} cannot be paired"
            )
        return self

    def words(self, values: dict[str, str]) -> list[str]:
        return [_PLACEHOLDER.sub(lambda match: values[match[1]], word) for word in self.argv]


class ProcessConfig(ConnectorConfig):
    connector: Literal["process"] = "process"
    commands: dict[str, Command] = Field(min_length=1, max_length=COMMANDS_MAX)
    cwd: Path = Path("/")
    env: dict[str, str] = Field(default_factory=dict)  # Values may hold secret:NAME.
    # The limit applies to stdout and stderr separately.
    output_bytes_max: int = Field(default=256 * 2**10, ge=0, le=OUTPUT_BYTES_MAX)
    cpu_s: int = Field(default=60, ge=1, le=36_000)
    memory_bytes: int = Field(default=MEMORY_BYTES, ge=2**24)  # The limit on the program's address space.
    file_bytes: int = Field(default=2**30, ge=0)  # The size limit for each file that the program writes.
    files: int = Field(default=256, ge=8, le=65_536)
    # The default is low, since each program occupies a core.
    concurrency: int = Field(default=4, ge=1, le=64)

    @field_validator("env")
    @classmethod
    def _are_variables(cls, value: dict[str, str]) -> dict[str, str]:
        for name, text in value.items():
            if not _ENVIRONMENT.match(name) or "\0" in text:
                raise ValueError("an environment variable needs a valid name and a value without NUL")
        return value

    @property
    def limits(self) -> str:
        """The resource limits, in the format of the LIMITS argument of `process_gate.py`."""
        # On Apple's processors each process starts with 400 GB of address space, and macOS refuses a lower limit.
        memory = f"RLIMIT_AS={self.memory_bytes}," if is_linux() else ""
        return (
            f"RLIMIT_CPU={self.cpu_s},{memory}RLIMIT_FSIZE={self.file_bytes},"
            f"RLIMIT_NOFILE={self.files},RLIMIT_CORE=0"
        )


class ProcessRequest(Request):
    command: str
    arguments: dict[str, str] = Field(default_factory=dict)


class ProcessConnector:
    kind: ClassVar[str] = "process"

    def __init__(self, config: ProcessConfig, vault: Vault) -> None:
        self.config = config
        self._vault = vault

    def check(self, request: Any) -> ProcessRequest:
        wish: ProcessRequest = ProcessRequest.of(request)
        command = self.config.commands.get(wish.command)
        if command is None:
            commands = ", ".join(sorted(self.config.commands))
            raise NotAllowed(f"there is no command {wish.command!r}", hint=f"this connector has: {commands}")
        if set(wish.arguments) != set(command.arguments):
            named = ", ".join(sorted(command.arguments)) or "none"
            raise NotAllowed(f"{wish.command} takes exactly these arguments: {named}")
        for name, value in wish.arguments.items():
            pattern = command.arguments[name]
            if len(value) > VALUE_CHARS_MAX or "\0" in value or not re.fullmatch(pattern, value):
                raise NotAllowed(f"{wish.command}: the argument {name} does not fit its pattern {pattern!r}")
        for template, word in zip(command.argv, command.words(wish.arguments), strict=True):
            if word.startswith("-") and not template.startswith("-"):
                raise NotAllowed(
                    f"{wish.command}: the value for {template} begins with a dash, but may not become an option"
                )
        return wish

    def describe(self, wish: ProcessRequest) -> str:
        return "run " + " ".join(self.config.commands[wish.command].words(wish.arguments))

    async def prepare(self, wish: ProcessRequest, key: str, now: float) -> Prepared:
        words = self.config.commands[wish.command].words(wish.arguments)
        environment = {name: self._vault.expand(text) for name, text in self.config.env.items()}
        started = await _start(self.config, words, {**environment, "AIP_EFFECT_KEY": key}, self._vault)
        try:
            await started.ready()
        except BaseException:
            await started.discard()
            raise
        return started


async def _start(
    config: ProcessConfig, words: list[str], environment: dict[str, str], vault: Vault
) -> _GatedProcess:
    """Start a launcher process, which runs the program only once the gateway commits the effect."""
    if config.memory_bytes != MEMORY_BYTES and not is_linux():
        raise NotAllowed("only Linux enforces `memory_bytes`", hint="remove it from this connector")
    gate_read, gate = os.pipe()
    fault, fault_write = os.pipe()
    try:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-I", "-S", str(_GATE),
            str(os.getpid()), str(gate_read), str(fault_write), config.limits, *words,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env=environment,
            cwd=config.cwd,
            pass_fds=(gate_read, fault_write),
            start_new_session=True,
        )  # fmt: skip
    except OSError as error:
        os.close(gate)
        os.close(fault)
        raise EffectFailed(f"{words[0]} cannot be started: {error.strerror}") from None
    finally:
        os.close(gate_read)
        os.close(fault_write)
    return _GatedProcess(process, gate, fault, config.output_bytes_max, vault)


class _GatedProcess:
    """A launcher process (`process_gate.py`) that executes the program only once `commit` is called."""

    def __init__(
        self, process: asyncio.subprocess.Process, gate: int, fault: int, output_bytes_max: int, vault: Vault
    ) -> None:
        self._process = process
        self._gate = gate
        self._fault = fault
        self._output_bytes_max = output_bytes_max
        self._vault = vault

    def commit(self) -> None:
        if self._process.returncode is not None:
            raise EffectFailed(
                f"the launcher process ended before the program was started (exit code {self._process.returncode})"
            )
        try:
            os.write(self._gate, b"g")
        except BrokenPipeError:
            raise EffectFailed("the launcher process ended before the program was started") from None

    async def ready(self) -> None:
        """Wait until the launcher process has set its resource limits and can execute the program."""
        try:
            async with asyncio.timeout(START_S):
                reply = await asyncio.to_thread(os.read, self._fault, 1)
        except TimeoutError:
            raise EffectFailed(f"the process was not ready to start in {START_S:g} s") from None
        if reply != b"r":
            raise EffectFailed("the process cannot be started under its resource limits")

    async def result(self) -> dict[str, Any]:
        assert self._process.stdout is not None
        assert self._process.stderr is not None
        reading = [
            asyncio.ensure_future(self._read(stream))
            for stream in (self._process.stdout, self._process.stderr)
        ]
        try:
            while (await asyncio.wait(reading, timeout=_POLL_S))[1]:
                if self._process.returncode is not None:
                    self._end_group()  # The program has ended, but a process that it started holds its outputs open.
            (stdout, stdout_complete), (stderr, stderr_complete) = [await task for task in reading]
        finally:
            for task in reading:
                task.cancel()
        status = await self._process.wait()
        if number := os.read(self._fault, 16):
            raise EffectFailed(f"the program could not be run: {os.strerror(int(number))}")
        if status < 0:
            raise ChildProcessError(f"the program was ended by signal {-status}")
        return {
            "exit": status,
            "stdout": self._text(stdout),
            "stderr": self._text(stderr),
            "complete": stdout_complete and stderr_complete,
        }

    async def discard(self) -> None:
        os.close(self._gate)
        self._end_group()
        await self._process.wait()
        os.close(self._fault)

    def _end_group(self) -> None:
        """Kill the program's process group, including any processes that it started."""
        # macOS answers EPERM for a group that has only zombies.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, signal.SIGKILL)

    async def _read(self, stream: asyncio.StreamReader) -> tuple[bytes, bool]:
        output, complete = bytearray(), True
        while chunk := await stream.read(65_536):
            room = self._output_bytes_max - len(output)
            output += chunk[:room]
            complete = complete and len(chunk) <= room
        return bytes(output), complete

    def _text(self, output: bytes) -> str:
        hidden: bytes = self._vault.redact(output)
        return hidden.decode(errors="replace")
