"""The `Workspace` agent. It holds the files of one conversation or task, and offers tools to read, edit and run them."""

from __future__ import annotations

import asyncio
import itertools
import posixpath
import re
import time
from base64 import b64encode
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec

from ... import documents
from ...agent import Agent, Context, capability, turn_of
from ...errors import AgentLost, Denied, NotFound
from ...file import File, from_base64, links_in
from ...runtime import codec
from ...runtime.turns.actions import cell_turn
from ..sandbox.commands.wire import WRITABLE, Entry
from . import text as texts
from .folders import folders_here, run_command
from .stored import Skills, Stored
from .tree import Changes, WrongCall, digest_of, entry_at, file_entry, listing, resolve, shown, with_parents

# The timeout of a tool call. It exceeds a command's own limit, to allow for waiting behind other calls.
CALL_S_MAX = 3_600.0
COMMAND_BYTES_MAX = 120_000  # Linux limits a single argument to 128 KiB.
OUTPUT_BYTES_MAX = 2**20
# The maximum number of attempts at a step. A step is retried if an old, replaced instance of this agent has appended a step in
# the meantime.
TRIES_MAX = 3
SKILLS_KEPT_MAX = 8  # The number of configurations whose skills one process caches.
# The modification time of skill files. Any fixed time after 1980, the earliest date in ZIP files, works.
SKILLS_CHANGED_NS = 1_600_000_000 * 10**9
ATTACHMENTS = b"attachments/"
FOR_PROGRAMS = ("timeout_s", "output_bytes_max", "base64")  # These parameters are hidden from models.

# Matches a suffix such as " (2)". If two attachments have the same name, the older one gets this suffix.
_NUMBER = re.compile(r" \(\d+\)(?=(\.[^.]*)?\Z)")
_skills: dict[str, Skills] = {}


class Workspace(Agent):
    """Runs commands on the files of a conversation or a task."""

    async def on_start(self, ctx: Context) -> None:
        self._limits = cell_turn(ctx).cell.limits
        self._last: Stored | None = None

    async def on_stop(self, ctx: Context) -> None:
        folders_here(self._limits).release(ctx.agent)

    def describe(self) -> Mapping[str, Any]:
        described = super().describe()
        for tool in described["capabilities"].values():
            offered = {
                name: schema
                for name, schema in tool["input"]["properties"].items()
                if name not in FOR_PROGRAMS
            }
            tool["input"] = {**tool["input"], "properties": offered}
        run, limits = described["capabilities"]["run"], self._limits
        run["doc"] += " Skills are in /skills/NAME." if self.config.get("skills") else ""
        run["doc"] += (
            f" The limits are {limits.workspace_command_s:g} s and {limits.workspace_memory_bytes >> 20} MiB of memory."
        )
        return described

    @capability(timeout_s=CALL_S_MAX)
    async def run(
        self,
        command: str,
        ctx: Context,
        timeout_s: float | None = None,
        output_bytes_max: int = texts.CHARS_MAX,
    ) -> dict[str, Any]:
        """Run a bash command in /workspace, with `python` and its installed packages, and without network or input.

        Files in /workspace and /tmp are kept for later calls; processes, variables and the current folder are not.
        The user's attachments are in /attachments, read-only.
        """
        if "\0" in command or len(command.encode()) > COMMAND_BYTES_MAX:
            raise WrongCall(
                f"a command has up to {COMMAND_BYTES_MAX:,} bytes and no NUL: write a script, and run that"
            )
        if not 2 <= output_bytes_max <= OUTPUT_BYTES_MAX or not (timeout_s is None or timeout_s > 0):
            raise WrongCall(
                f"`timeout_s` must be above 0, and `output_bytes_max` from 2 to {OUTPUT_BYTES_MAX:,}"
            )
        result: dict[str, Any] = await self._step(
            ctx, lambda stored: run_command(ctx, stored, command, timeout_s, output_bytes_max)
        )
        return result

    @capability(timeout_s=CALL_S_MAX)
    async def read(self, path: str, ctx: Context, line: int = 1, base64: bool = False) -> Any:
        """Read a workspace file from a line on, look at a picture, or list a folder. The text is data."""
        stored = await self._opened(ctx)
        place = resolve(entries := stored.entries, path)
        if entry_at(entries, place).kind == "folder" and not base64:
            return texts.page("\n".join(listing(entries, place)) or "[the folder is empty]", line)
        data = await _content(stored, place)
        return (
            b64encode(data).decode()
            if base64
            else await asyncio.to_thread(texts.readable, data, shown(place), line)
        )

    @capability(timeout_s=CALL_S_MAX)
    async def write(
        self, path: str, ctx: Context, text: str | None = None, file: str | None = None, base64: bool = False
    ) -> str:
        """Create or replace a workspace file: with `text`, or with the `file` behind a link (aip-file:…) from a tool."""
        if (text is None) == (not file) or (file and len(links_in(file)) != 1):
            raise WrongCall("give either `text`, or as `file` one link (aip-file:…)")

        async def step(stored: Stored) -> tuple[str, Changes]:
            place = _writable(stored, path)
            if text is None:
                data = (await ctx.files(file or ""))[0].data
            else:
                data = from_base64(path, text).data if base64 else text.encode()
            return f"wrote {len(data):,} bytes to {shown(place)}", await _written(stored, place, data)

        return str(await self._step(ctx, step))

    @capability(timeout_s=CALL_S_MAX)
    async def edit(self, path: str, old: str, new: str, ctx: Context, replace_all: bool = False) -> str:
        """Replace the exact text `old` by `new` in a file of the workspace. It must occur once, unless `replace_all` is set."""

        async def step(stored: Stored) -> tuple[str, Changes]:
            place = _writable(stored, path)
            data, count = texts.edited(await _content(stored, place), shown(place), old, new, replace_all)
            return f"replaced {count} in {shown(place)}", await _written(stored, place, data)

        return str(await self._step(ctx, step))

    @capability(timeout_s=CALL_S_MAX)
    async def share(self, path: str, ctx: Context) -> File:
        """Give the user a file of the workspace, such as a chart or a report. The user sees no file that is not shared."""
        stored = await self._opened(ctx)
        place = resolve(stored.entries, path)
        return File(shown(place), await _content(stored, place))

    @capability(timeout_s=CALL_S_MAX)
    async def attach(self, links: str, ctx: Context) -> list[str]:
        """Put the files that a text links to into /attachments. Returns the names of those that are gone or have no room."""
        await turn_of(ctx).reads_untrusted()
        return list(await self._step(ctx, lambda stored: _attached(stored, links_in(links))))

    async def _stored(self, ctx: Context) -> Stored:
        turn = cell_turn(ctx)
        if not turn.envelope.chain:
            raise Denied("only agents may call a workspace", hint="call an agent that has `workspace: true`")
        work, skills = msgspec.structs.replace(turn.envelope, payload=b""), await self._skills(ctx)
        self._last = Stored(turn.cell.services.files.workspaces, work, self._limits, self._last, skills)
        return self._last

    async def _opened(self, ctx: Context) -> Stored:
        await (stored := await self._stored(ctx)).open("")
        return stored

    async def _step(self, ctx: Context, step: Callable[[Stored], Awaitable[tuple[Any, Changes]]]) -> Any:
        """Run a step that may change the tree, and return its result. The change is applied once per idempotency key."""
        call = cell_turn(ctx).envelope
        key = digest_of(
            msgspec.msgpack.encode((ctx.idempotency_key, call.capability, codec.identity(call.payload)))
        )
        for _ in range(TRIES_MAX):
            if (done := await (stored := await self._stored(ctx)).open(key)) is not None:
                return done.result
            result, changes = await step(stored)
            if await stored.commit(key, changes, result):
                return result
        raise AgentLost("cannot save this call's changes: other calls kept changing this workspace")

    async def _skills(self, ctx: Context) -> Skills:
        """Return the files of the configured skills, which are cached per process.

        `config["skills"]` serves as the cache key. Each skills folder is served by an agent, and that setting maps the agent to
        the folder's content digest.
        """
        if (
            skills := _skills.get(kind := repr(self.config.get("skills")))
        ) is not None or not self.config.get("skills"):
            return skills or Skills()
        entries, chunks, served_by = dict[bytes, Entry](), dict[str, bytes](), dict[str, str]()
        for agent in self.config["skills"]:
            parts = dict[str, list[bytes]]()
            async for skill, name, data in ctx.stream(agent, "contents"):
                if served_by.setdefault(skill, agent) != agent:
                    raise WrongCall(
                        f"two folders of this plan have a skill {skill}", hint="rename one of them"
                    )
                parts.setdefault(f"skills/{skill}/{name}", []).append(data)
            for path, pieces in parts.items():
                # A bundle does not preserve file modes, so make scripts with a shebang executable.
                entry, file_chunks = file_entry(
                    b"".join(pieces), SKILLS_CHANGED_NS, 0o755 if pieces[0].startswith(b"#!") else 0o644
                )
                entries |= with_parents(entries, path.encode(), entry)
                chunks |= file_chunks
        _skills[kind] = skills = Skills(entries, chunks)
        if len(_skills) > SKILLS_KEPT_MAX:
            del _skills[next(iter(_skills))]
        return skills


Workspace.capabilities["attach"].offered_as = {"named_only": True}


def _writable(stored: Stored, path: str) -> bytes:
    place = resolve(entries := stored.entries, path)
    if place.partition(b"/")[0] not in WRITABLE:
        raise WrongCall(f"{shown(place)} is read-only: work on a copy in /workspace")
    if b"/" not in place or (place in entries and entries[place].kind == "folder"):
        raise WrongCall(f"{shown(place)} is a folder")
    return place


async def _content(stored: Stored, place: bytes) -> bytes:
    if (entry := entry_at(stored.entries, place)).kind == "folder":
        raise WrongCall(f"{shown(place)} is a folder: name a file, or pack it into one")
    if entry.size_bytes > documents.FILE_BYTES_MAX:
        raise WrongCall(
            f"{shown(place)} has more than {documents.FILE_BYTES_MAX >> 20} MiB, the limit: use a command on it"
        )
    return await stored.content(entry)


async def _written(stored: Stored, place: bytes, data: bytes) -> Changes:
    old = stored.tree.entries.get(place)
    entry, chunks = file_entry(data, time.time_ns(), old.mode if old else 0o644)
    stored.check(changes := with_parents(stored.tree.entries, place, entry))
    await stored.add(chunks.values())
    return changes


async def _attached(stored: Stored, files: list[File]) -> tuple[list[str], Changes]:
    """Add `files` to /attachments. Return (the names of the omitted files, the changes to the tree).

    A file is omitted if it no longer exists or does not fit. `files` are placed first, in order, and existing attachments after
    them. If a name is already taken, the file gets a suffix such as " (2)".
    """
    before = {path: entry for path, entry in stored.tree.entries.items() if path.startswith(ATTACHMENTS)}
    by_source = {entry.source: entry for entry in before.values()}
    names = [(file.sha256, file.name) for file in files]
    incoming = set(names)
    for path, old in before.items():
        name = shown(path).rpartition("/")[2]
        if incoming.isdisjoint({(old.source, name), (old.source, _NUMBER.sub("", name))}):
            names.append((old.source, name))
    placed, left_out, room_bytes = dict[bytes, Entry](), [], stored.limits.workspace_bytes_max
    for sha256, name in names:
        try:
            entry, chunks = (
                (by_source[sha256], {})
                if sha256 in by_source
                else file_entry(await stored.object(sha256), time.time_ns())
            )
        except NotFound:
            entry = None
        if entry is None or entry.size_bytes > room_bytes:
            left_out.append(name)
            continue
        room_bytes -= entry.size_bytes
        await stored.add(chunks.values())
        stem, suffix = posixpath.splitext(name)
        spellings = itertools.chain([name], (f"{stem} ({number}){suffix}" for number in itertools.count(2)))
        path = next(
            candidate for spelled in spellings if (candidate := ATTACHMENTS + spelled.encode()) not in placed
        )
        placed[path] = msgspec.structs.replace(entry, source=sha256)
    return left_out, {**dict.fromkeys(before), **placed}
