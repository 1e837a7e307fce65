"""A deepagents backend that uses AIP's workspace (`aip/compute/workspace`).

    from aip.adapters.deepagents import WorkspaceBackend, share

    graph = create_deep_agent("openai:gpt-4o", tools=[share], backend=WorkspaceBackend())
    analyst = langgraph.agent_of(graph, workspace=True)

    deepagents tool                                 workspace capability that it calls
    write_file, edit_file                           `write`, `edit`
    execute, delete, ls, read_file, glob, grep      `run`; the last four with deepagents' own scripts

These tools only call the workspace. When a tool runs again, it makes the same calls with the same idempotency keys. So the tool
itself does not count as an effect (`Function.only_delegates`). The backend cannot subclass `BaseSandbox`, because that class
puts random names into its commands.

deepagents uses `/` as its working folder. So a path outside the workspace's folders is taken as relative to /workspace.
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
from .calls.recorded_call import OF_AN_AGENT, OF_WORKSPACE
from .calls.turn_limits import NO_TOOLS, TurnLimits, governed_turn

__all__ = ["WorkspaceBackend", "share"]

HOME = "/workspace"
FOLDERS = (HOME, "/attachments", "/skills", "/tmp")  # noqa: S108 - the workspace's own
SEARCHED = FOLDERS[:3]  # The folders that a search in `/` covers.
HISTORY = "/conversation_history/"  # Files in this folder have random names and contain timestamps.
OUTPUT_BYTES_MAX = 2**20  # The maximum output size that the workspace's `run` returns.
UPLOAD_BYTES = 3 * 2**20  # The maximum file bytes per upload message, before base64 encoding.
DOWNLOAD_BYTES = 750_000  # The maximum file bytes per download command, before base64 encoding.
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


class _OperationFailed(Exception):
    """A workspace operation failed. The message may be shown to the model."""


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
    """Wrap an async method for synchronous use from a thread. The signature is preserved, since deepagents inspects it."""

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
        raise _OperationFailed(error_text(error)) from error


async def _output(command: str) -> str:
    """Run a command and return its complete output. Raise if it fails or the output is truncated."""
    ran = await _call("run", command=command, output_bytes_max=OUTPUT_BYTES_MAX)
    if ran["exit_code"]:
        raise _OperationFailed(
            ran.get("note") or ran["output"][-1_000:].strip() or f"exit code {ran['exit_code']}"
        )
    if ran.get("cut_bytes"):
        raise _OperationFailed(
            f"the result has more than {OUTPUT_BYTES_MAX:,} bytes, the limit: ask for less"
        )
    return str(ran["output"])


class _Scripts(BaseSandbox):
    """Runs deepagents' own scripts for reading a sandbox. A failure raises, since `ls` would otherwise report an empty folder."""

    id = WORKSPACE

    async def aexecute(self, command: str, *, timeout: int | None = None) -> ExecuteResponse:  # noqa: ASYNC109
        return ExecuteResponse(await _output(command), 0)

    execute = _blocking(aexecute)

    # `BaseSandbox` requires these two methods for its `write` and `edit`. `WorkspaceBackend` never calls `write` or `edit` on
    # this class.
    def upload_files(self, files: list[tuple[str, bytes]]) -> list[FileUploadResponse]:
        raise NotImplementedError

    def download_files(self, paths: list[str]) -> list[FileDownloadResponse]:
        raise NotImplementedError


_SCRIPTS = _Scripts()


def _resolve(path: str) -> str:
    """Resolve a deepagents path to an absolute path in the workspace."""
    full = "/" + posixpath.normpath(posixpath.join(HOME, path)).lstrip("/")
    return full if "/" + full.split("/")[1] in FOLDERS else HOME + full.rstrip("/")


def _is_root(path: str | None) -> bool:
    return not path or not path.strip("/.")


async def _repeatable(operation: str, path: str, *more: Any) -> Any:
    """Run `operation` from `_OPERATIONS` on `path`, and return its result. `more` holds the operation's other arguments.

    deepagents saves its conversation history in files, with different arguments in each attempt. A replay would reject the
    changed arguments. So operations on these files are recorded with their arguments. A replay runs the recorded operations in
    order, and ignores `more`. It stops at the first record with this `operation` and `path`, and returns that result.
    """
    if HISTORY not in path:
        return await _OPERATIONS[operation](path, *more)

    async def asked() -> list[Any]:
        return [operation, path, *more]

    while True:
        recorded = await _turn().once("history", "the history of a deep agent", asked, list)
        try:
            result = await _OPERATIONS[recorded[0]](*recorded[1:])
        except _OperationFailed:
            if recorded[:2] == [operation, path]:
                raise
        else:
            if recorded[:2] == [operation, path]:
                return result


async def _write(path: str, content: str | bytes) -> None:
    data = content.encode(errors="replace") if isinstance(content, str) else content
    if len(data) <= UPLOAD_BYTES:
        # Send text as text, so that policies and approvers can read it.
        payload = {"text": data.decode()} if isinstance(content, str) else _encoded(data)
        await _call("write", path=path, **payload)
        return
    folder = f"{FOLDERS[-1]}/.upload-{hashlib.sha256(path.encode() + data).hexdigest()[:16]}"
    parent, target = shlex.quote(posixpath.dirname(path)), shlex.quote(path)
    try:
        for start in range(0, len(data), UPLOAD_BYTES):
            await _call("write", path=f"{folder}/{start:012}", **_encoded(data[start : start + UPLOAD_BYTES]))
        await _output(f"mkdir -p {parent} && cat {folder}/* > {target} && rm -r {folder}")
    except _OperationFailed:
        await _output(f"rm -rf {folder}")
        raise


def _encoded(data: bytes) -> dict[str, Any]:
    return {"text": b64encode(data).decode(), "base64": True}


async def _edit(path: str, old: str, new: str, replace_all: bool) -> int:
    reply = await _call("edit", path=path, old=old, new=new, replace_all=replace_all)
    return int(reply.split()[1])


async def _download(path: str) -> bytes:
    data, versions = b"", list[list[int]]()
    while not versions or len(data) < versions[0][0]:
        part = json.loads(await _output(shlex.join(["python3", "-I", "-c", _DOWNLOAD, path, str(len(data))])))
        if "error" in part:
            raise _OperationFailed(part["error"])
        versions.append(part["version"])
        if part["version"] != versions[0]:
            raise _OperationFailed("the file has changed while it was read")
        data += b64decode(part["data"])
    return data


_OPERATIONS: dict[str, Callable[..., Coroutine[Any, Any, Any]]] = {
    "write": _write,
    "edit": _edit,
    "download": _download,
}


def _edit_error(failed: _OperationFailed, path: str) -> str:
    """Reword an edit error in the terms of deepagents, whose tool names its parameters differently."""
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
    """A stateless deepagents backend that uses the workspace of the current conversation or task.

    Also give the graph the tool `aip.adapters.deepagents.share`, so that its model can send files to the user.
    """

    @property
    def id(self) -> str:
        return WORKSPACE

    async def aexecute(self, command: str, *, timeout: int | None = None) -> ExecuteResponse:  # noqa: ASYNC109
        try:
            ran = await _call(
                "run", command=command, timeout_s=timeout or None, output_bytes_max=OUTPUT_BYTES_MAX
            )
        except _OperationFailed as failed:
            return ExecuteResponse(str(failed), 1)
        note = f"\n[{ran['note']}]" if "note" in ran else ""
        return ExecuteResponse(ran["output"] + note, ran["exit_code"], "cut_bytes" in ran)

    async def als(self, path: str) -> LsResult:
        try:
            listing = await _SCRIPTS.als(_resolve(path))
        except _OperationFailed as failed:
            return LsResult(str(failed))
        if _is_root(path) and listing.entries is not None:
            listing.entries += [FileInfo(path=folder, is_dir=True) for folder in FOLDERS]
        return listing

    async def aread(self, file_path: str, offset: int = 0, limit: int = 2000) -> ReadResult:
        try:
            result = await _SCRIPTS.aread(path := _resolve(file_path), offset, limit)
        except _OperationFailed as failed:
            return ReadResult(str(failed))
        is_binary = result.file_data is not None and result.file_data["encoding"] == "base64"
        if is_binary and mimetypes.guess_type(path)[0] not in PICTURE_MIMES:  # A plan's model cannot read it.
            return ReadResult(
                f"{path} is neither text in UTF-8 nor a picture: read it with a command, such as `python`"
            )
        return result

    async def awrite(self, file_path: str, content: str) -> WriteResult:
        try:
            await _repeatable("write", path := _resolve(file_path), content)
        except _OperationFailed as failed:
            return WriteResult(str(failed))
        return WriteResult(path=path)

    async def aedit(
        self, file_path: str, old_string: str, new_string: str, replace_all: bool = False
    ) -> EditResult:
        path = _resolve(file_path)
        try:
            count = await _repeatable("edit", path, old_string, new_string, replace_all)
        except _OperationFailed as failed:
            return EditResult(_edit_error(failed, path))
        return EditResult(path=path, occurrences=count)

    async def adelete(self, file_path: str) -> DeleteResult:
        if (path := _resolve(file_path)) in FOLDERS:
            return DeleteResult(f"Error: {path} cannot be deleted. Name what is in it.")
        try:
            await _output(f"rm -r -- {shlex.quote(path)}")
        except _OperationFailed as failed:
            return DeleteResult(str(failed))
        return DeleteResult(path=path)

    async def aglob(self, pattern: str, path: str | None = None) -> GlobResult:
        roots, (first, _, rest) = (
            SEARCHED if _is_root(path) else (_resolve(path or ""),),
            pattern.lstrip("/").partition("/"),
        )
        if _is_root(path) and rest and f"/{first}" in FOLDERS:
            roots, pattern = (f"/{first}",), f"/{rest}"
        merged = GlobResult(matches=[])
        for root in roots:
            try:
                result = await _SCRIPTS.aglob(pattern, root)
            except _OperationFailed as failed:
                return GlobResult(str(failed))
            if result.error:
                return result
            merged = GlobResult(
                matches=[*(merged.matches or ()), *(result.matches or ())],
                truncated=merged.truncated or result.truncated,
                truncation_reason=merged.truncation_reason or result.truncation_reason,
            )
        return merged

    # deepagents offers `ignore_case` only if a backend takes it, and its earlier releases have no such parameter.
    async def agrep(  # type: ignore[override]
        self, pattern: str, path: str | None = None, glob: str | None = None, *, max_count: int | None = None
    ) -> GrepResult:
        matches, is_cut = list[GrepMatch](), False
        for root in SEARCHED if _is_root(path) else (_resolve(path or ""),):
            try:
                result = await _SCRIPTS.agrep(pattern, root, glob, max_count=max_count)
            except _OperationFailed as failed:
                return GrepResult(str(failed))
            if result.error:
                return result
            matches += result.matches or ()
            is_cut |= result.truncated
        return GrepResult(matches=matches[:max_count], truncated=is_cut or matches[:max_count] != matches)

    async def aupload_files(self, files: list[tuple[str, bytes]]) -> list[FileUploadResponse]:
        responses = []
        for path, data in files:
            try:
                await _write(_absolute(path), data)
                responses.append(FileUploadResponse(path))
            except _OperationFailed as failed:
                responses.append(FileUploadResponse(path, str(failed)))
        return responses

    async def adownload_files(self, paths: list[str]) -> list[FileDownloadResponse]:
        responses = []
        for path in paths:
            try:
                responses.append(FileDownloadResponse(path, await _repeatable("download", _absolute(path))))
            except _OperationFailed as failed:
                responses.append(FileDownloadResponse(path, error=str(failed)))
        return responses

    execute = _blocking(aexecute)
    ls = _blocking(als)
    read = _blocking(aread)
    write = _blocking(awrite)
    edit = _blocking(aedit)
    delete = _blocking(adelete)
    glob = _blocking(aglob)
    grep = _blocking(agrep)  # type: ignore[arg-type]
    upload_files = _blocking(aupload_files)
    download_files = _blocking(adownload_files)


def _absolute(path: str) -> str:
    if not path.startswith("/"):
        raise _OperationFailed("invalid_path")
    return _resolve(path)


async def _share(path: str) -> str:
    if not _turn().has_tools:
        return error_text(Denied(NO_TOOLS))
    try:
        return result_text(await _call("share", path=_resolve(path)))
    except _OperationFailed as failed:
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
    """Return whether a tool is built into deepagents and only uses a `WorkspaceBackend`. Subclasses do not count."""
    functions = [vars(tool).get(name) for name in ("func", "coroutine")]
    return type(tool) is StructuredTool and all(_is_on_workspace(func, tool.name) for func in functions)


def _is_on_workspace(function: Any, name: str) -> bool:
    if (
        not inspect.isfunction(function)
        or function.__globals__.get("__name__") != FilesystemMiddleware.__module__
    ):
        return False
    cell = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)).get("self")
    backend = getattr(cell and cell.cell_contents, "backend", None)
    if type(backend) is CompositeBackend:  # `execute` uses only its default backend, never its routes.
        backends = [backend.default, *(() if name == "execute" else backend.routes.values())]
        return all(type(target) is WorkspaceBackend for target in backends)
    return type(backend) is WorkspaceBackend
