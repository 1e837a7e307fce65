"""The workspace (`aip/compute/workspace`) as the backend of a deep agent.

    from aip.adapters.deepagents import WorkspaceBackend, share

    graph = create_deep_agent("openai:gpt-4o", tools=[share], backend=WorkspaceBackend())
    analyst = langgraph.agent_of(graph, workspace=True)

    the tool of deepagents                          calls
    write_file, edit_file                           `write`, `edit`
    execute, delete, ls, read_file, glob, grep      `run`; the last four with deepagents' own scripts

A tool that runs again makes the same calls with the same keys, so it is no effect (`Function.only_delegates`). That is why the
backend is no `BaseSandbox`, whose commands have random names in them. deepagents takes `/` for its own folder, so a path outside
the workspace's folders means that path within /workspace.
"""

from __future__ import annotations

import functools
import hashlib
import inspect
import json
import mimetypes
import posixpath
import shlex
from base64 import b64decode, b64encode
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, TypeVar

from deepagents.backends import CompositeBackend
from deepagents.backends.protocol import (
    DeleteResult,
    EditResult,
    ExecuteResponse,
    FileDownloadResponse,
    FileInfo,
    FileUploadResponse,
    GlobResult,
    GrepMatch,
    GrepResult,
    LsResult,
    ReadResult,
    SandboxBackendProtocol,
    WriteResult,
)
from deepagents.backends.sandbox import BaseSandbox
from deepagents.middleware.filesystem import FilesystemMiddleware
from langchain_core.tools import StructuredTool

from ..base.ids import WORKSPACE
from ..errors import AIPError, Denied, NotFound, UsageError
from ..models.input.model_tools import PICTURE_MIMES, error_text, result_text
from ..runtime.durable.recorder import ENDS_THE_ATTEMPT
from .recorded_call import OF_AN_AGENT, OF_WORKSPACE
from .turn_limits import NO_TOOLS, TurnLimits, governed_turn

__all__ = ["WorkspaceBackend", "share"]

HOME = "/workspace"
FOLDERS = (HOME, "/attachments", "/skills", "/tmp")  # noqa: S108 - the workspace's own
SEARCHED = FOLDERS[:3]  # For a search in `/`.
HISTORY = "/conversation_history/"  # Its files have random names, and the time in them.
OUTPUT_BYTES_MAX = 2**20  # The most that `run` gives.
UPLOAD_BYTES = 3 * 2**20  # Of one message, which has them in base64.
DOWNLOAD_BYTES = 750_000  # Likewise, of one command's output.
_DOWNLOAD = f"""
import base64, json, os, sys
try:
    with open(sys.argv[1], "rb") as file:
        file.seek(int(sys.argv[2]))
        about, data = os.fstat(file.fileno()), base64.b64encode(file.read({DOWNLOAD_BYTES})).decode()
    print(json.dumps(dict(version=[about.st_size, about.st_mtime_ns], data=data)))
except OSError as error:
    names = {{FileNotFoundError: "file_not_found", IsADirectoryError: "is_directory", PermissionError: "permission_denied"}}
    print(json.dumps(dict(error=names.get(type(error), "invalid_path"))))
"""

P = ParamSpec("P")
T = TypeVar("T")


class _Failed(Exception):
    """An operation has failed, and the model may read why."""


def _turn() -> TurnLimits:
    if (turn := governed_turn()) is None:
        raise UsageError(
            "a WorkspaceBackend was used while no agent is answering",
            hint="give the graph to agent_of with `workspace=True`, or run it in a capability of a class with `workspace = True`",
        )
    return turn


def _blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """The synchronous form of a method, for threads. deepagents reads its signature."""

    @functools.wraps(method, assigned=("__doc__",))
    def blocking(self: Any, /, *given: P.args, **named: P.kwargs) -> T:
        return _turn().from_thread(method(self, *given, **named))

    return blocking


async def _call(capability: str, **arguments: Any) -> Any:
    turn = _turn()
    try:
        return await turn.on_loop(turn.call_workspace(capability, arguments))
    except ENDS_THE_ATTEMPT:
        raise
    except AIPError as error:
        turn.check()
        raise _Failed(error_text(error)) from error


async def _output(command: str) -> str:
    """The whole output of a command that must succeed."""
    ran = await _call("run", command=command, output_bytes_max=OUTPUT_BYTES_MAX)
    if ran["exit_code"]:
        raise _Failed(ran.get("note") or ran["output"][-1_000:].strip() or f"exit code {ran['exit_code']}")
    if ran.get("cut_bytes"):
        raise _Failed(f"the result has more than {OUTPUT_BYTES_MAX:,} bytes, the limit: ask for less")
    return str(ran["output"])


class _Scripts(BaseSandbox):
    """The scripts with which deepagents reads a sandbox. Its `ls` would take a refused command for an empty folder."""

    id = WORKSPACE

    async def aexecute(self, command: str, *, timeout: int | None = None) -> ExecuteResponse:  # noqa: ASYNC109
        return ExecuteResponse(await _output(command), 0)

    execute = _blocking(aexecute)

    # The base class demands these two. Only its `write` and `edit` would call them, and the backend uses neither.
    def upload_files(self, files: list[tuple[str, bytes]]) -> list[FileUploadResponse]:
        raise NotImplementedError

    def download_files(self, paths: list[str]) -> list[FileDownloadResponse]:
        raise NotImplementedError


_SCRIPTS = _Scripts()


def _placed(path: str) -> str:
    """The path in the workspace."""
    whole = "/" + posixpath.normpath(posixpath.join(HOME, path)).lstrip("/")
    return whole if "/" + whole.split("/")[1] in FOLDERS else HOME + whole.rstrip("/")


def _is_root(path: str | None) -> bool:
    return not path or not path.strip("/.")


async def _repeatable(operation: str, path: str, *more: Any) -> Any:
    """The result of one of `_OPERATIONS`.

    For its history deepagents gives other arguments in each attempt, which a replay would find diverged. So they are recorded,
    and the operations of earlier attempts are replayed first. One of those on the same file stands for this one.
    """
    if HISTORY not in path:
        return await _OPERATIONS[operation](path, *more)

    async def asked() -> list[Any]:
        return [operation, path, *more]

    while True:
        recorded = await _turn().once("history", "the history of a deep agent", asked, list)
        try:
            result = await _OPERATIONS[recorded[0]](*recorded[1:])
        except _Failed:
            if recorded[:2] == [operation, path]:
                raise
        else:
            if recorded[:2] == [operation, path]:
                return result


async def _write(path: str, content: str | bytes) -> None:
    data = content.encode(errors="replace") if isinstance(content, str) else content
    if len(data) <= UPLOAD_BYTES:
        # As text where it is one, for rules and approvers.
        given = {"text": data.decode()} if isinstance(content, str) else _encoded(data)
        await _call("write", path=path, **given)
        return
    folder = f"{FOLDERS[-1]}/.upload-{hashlib.sha256(path.encode() + data).hexdigest()[:16]}"
    parent, target = shlex.quote(posixpath.dirname(path)), shlex.quote(path)
    try:
        for start in range(0, len(data), UPLOAD_BYTES):
            await _call("write", path=f"{folder}/{start:012}", **_encoded(data[start : start + UPLOAD_BYTES]))
        await _output(f"mkdir -p {parent} && cat {folder}/* > {target} && rm -r {folder}")
    except _Failed:
        await _output(f"rm -rf {folder}")
        raise


def _encoded(data: bytes) -> dict[str, Any]:
    return {"text": b64encode(data).decode(), "base64": True}


async def _edit(path: str, old: str, new: str, replace_all: bool) -> int:
    said = await _call("edit", path=path, old=old, new=new, replace_all=replace_all)
    return int(said.split()[1])


async def _download(path: str) -> bytes:
    data, versions = b"", list[list[int]]()
    while not versions or len(data) < versions[0][0]:
        part = json.loads(await _output(shlex.join(["python3", "-I", "-c", _DOWNLOAD, path, str(len(data))])))
        if "error" in part:
            raise _Failed(part["error"])
        versions.append(part["version"])
        if part["version"] != versions[0]:
            raise _Failed("the file has changed while it was read")
        data += b64decode(part["data"])
    return data


_OPERATIONS: dict[str, Callable[..., Coroutine[Any, Any, Any]]] = {
    "write": _write,
    "edit": _edit,
    "download": _download,
}


def _edit_error(failed: _Failed, path: str) -> str:
    """In the words of deepagents, whose tool has other names for its parameters."""
    if isinstance(failed.__cause__, NotFound):
        return f"Error: File '{path}' not found"
    if "does not have the text of `old`" in str(failed):
        return f"Error: old_string was not found in '{path}'. Read the file, and copy that part exactly."
    if "`old` more than once" in str(failed):
        return (
            f"Error: old_string occurs multiple times in '{path}'. Add lines around it, or set replace_all."
        )
    return str(failed)


class WorkspaceBackend(SandboxBackendProtocol):
    """A backend of deepagents: the workspace of whichever conversation or task the graph works for. It has no state.

    Give the graph the tool `aip.adapters.deepagents.share` too, with which its model gives the person a file.
    """

    @property
    def id(self) -> str:
        return WORKSPACE

    async def aexecute(self, command: str, *, timeout: int | None = None) -> ExecuteResponse:  # noqa: ASYNC109
        try:
            ran = await _call(
                "run", command=command, timeout_s=timeout or None, output_bytes_max=OUTPUT_BYTES_MAX
            )
        except _Failed as failed:
            return ExecuteResponse(str(failed), 1)
        note = f"\n[{ran['note']}]" if "note" in ran else ""
        return ExecuteResponse(ran["output"] + note, ran["exit_code"], "cut_bytes" in ran)

    async def als(self, path: str) -> LsResult:
        try:
            found = await _SCRIPTS.als(_placed(path))
        except _Failed as failed:
            return LsResult(str(failed))
        if _is_root(path) and found.entries is not None:
            found.entries += [FileInfo(path=one, is_dir=True) for one in FOLDERS]
        return found

    async def aread(self, file_path: str, offset: int = 0, limit: int = 2000) -> ReadResult:
        try:
            found = await _SCRIPTS.aread(path := _placed(file_path), offset, limit)
        except _Failed as failed:
            return ReadResult(str(failed))
        is_binary = found.file_data is not None and found.file_data["encoding"] == "base64"
        if is_binary and mimetypes.guess_type(path)[0] not in PICTURE_MIMES:  # No model of a plan takes it.
            return ReadResult(
                f"{path} is neither text in UTF-8 nor a picture: read it with a command, such as `python`"
            )
        return found

    async def awrite(self, file_path: str, content: str) -> WriteResult:
        try:
            await _repeatable("write", path := _placed(file_path), content)
        except _Failed as failed:
            return WriteResult(str(failed))
        return WriteResult(path=path)

    async def aedit(
        self, file_path: str, old_string: str, new_string: str, replace_all: bool = False
    ) -> EditResult:
        path = _placed(file_path)
        try:
            count = await _repeatable("edit", path, old_string, new_string, replace_all)
        except _Failed as failed:
            return EditResult(_edit_error(failed, path))
        return EditResult(path=path, occurrences=count)

    async def adelete(self, file_path: str) -> DeleteResult:
        if (path := _placed(file_path)) in FOLDERS:
            return DeleteResult(f"Error: {path} cannot be deleted. Name what is in it.")
        try:
            await _output(f"rm -r -- {shlex.quote(path)}")
        except _Failed as failed:
            return DeleteResult(str(failed))
        return DeleteResult(path=path)

    async def aglob(self, pattern: str, path: str | None = None) -> GlobResult:
        roots, (first, _, rest) = (
            SEARCHED if _is_root(path) else (_placed(path or ""),),
            pattern.lstrip("/").partition("/"),
        )
        if _is_root(path) and rest and f"/{first}" in FOLDERS:
            roots, pattern = (f"/{first}",), f"/{rest}"
        found = GlobResult(matches=[])
        for root in roots:
            try:
                one = await _SCRIPTS.aglob(pattern, root)
            except _Failed as failed:
                return GlobResult(str(failed))
            if one.error:
                return one
            found = GlobResult(
                matches=[*(found.matches or ()), *(one.matches or ())],
                truncated=found.truncated or one.truncated,
                truncation_reason=found.truncation_reason or one.truncation_reason,
            )
        return found

    async def agrep(
        self, pattern: str, path: str | None = None, glob: str | None = None, *, max_count: int | None = None
    ) -> GrepResult:
        matches, is_cut = list[GrepMatch](), False
        for root in SEARCHED if _is_root(path) else (_placed(path or ""),):
            try:
                one = await _SCRIPTS.agrep(pattern, root, glob, max_count=max_count)
            except _Failed as failed:
                return GrepResult(str(failed))
            if one.error:
                return one
            matches += one.matches or ()
            is_cut |= one.truncated
        return GrepResult(matches=matches[:max_count], truncated=is_cut or matches[:max_count] != matches)

    async def aupload_files(self, files: list[tuple[str, bytes]]) -> list[FileUploadResponse]:
        found = []
        for path, data in files:
            try:
                await _write(_absolute(path), data)
                found.append(FileUploadResponse(path))
            except _Failed as failed:
                found.append(FileUploadResponse(path, str(failed)))
        return found

    async def adownload_files(self, paths: list[str]) -> list[FileDownloadResponse]:
        found = []
        for path in paths:
            try:
                found.append(FileDownloadResponse(path, await _repeatable("download", _absolute(path))))
            except _Failed as failed:
                found.append(FileDownloadResponse(path, error=str(failed)))
        return found

    execute = _blocking(aexecute)
    ls = _blocking(als)
    read = _blocking(aread)
    write = _blocking(awrite)
    edit = _blocking(aedit)
    delete = _blocking(adelete)
    glob = _blocking(aglob)
    grep = _blocking(agrep)
    upload_files = _blocking(aupload_files)
    download_files = _blocking(adownload_files)


def _absolute(path: str) -> str:
    if not path.startswith("/"):
        raise _Failed("invalid_path")
    return _placed(path)


async def _share(path: str) -> str:
    if not _turn().has_tools:
        return error_text(Denied(NO_TOOLS))
    try:
        return result_text(await _call("share", path=_placed(path)))
    except _Failed as failed:
        return str(failed)


def _share_from_thread(path: str) -> str:
    return _turn().from_thread(_share(path))


share = StructuredTool.from_function(
    _share_from_thread,
    _share,
    "share",
    "Give the user a file, such as a chart or a report. The user sees no file that is not shared. "
    "Your files are in /workspace, where commands start, and the user's attachments are in /attachments.",
    metadata={OF_AN_AGENT: True, OF_WORKSPACE: True},
)


def is_built_in(tool: Any) -> bool:
    """Whether a tool is one of deepagents' own, and all that it does goes to a `WorkspaceBackend`. A subclass may do more."""
    functions = [vars(tool).get(name) for name in ("func", "coroutine")]
    return type(tool) is StructuredTool and all(_is_on_workspace(one, tool.name) for one in functions)


def _is_on_workspace(function: Any, name: str) -> bool:
    if (
        not inspect.isfunction(function)
        or function.__globals__.get("__name__") != FilesystemMiddleware.__module__
    ):
        return False
    cell = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)).get("self")
    backend = getattr(cell and cell.cell_contents, "backend", None)
    if type(backend) is CompositeBackend:  # Its routes take files, and no commands.
        backends = [backend.default, *(() if name == "execute" else backend.routes.values())]
        return all(type(one) is WorkspaceBackend for one in backends)
    return type(backend) is WorkspaceBackend
