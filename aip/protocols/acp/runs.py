"""Converts the broker's messages to ACP runs. Does no I/O. A parameter `message` is a dict from `aip.messaging.views`.

    state of the message       status of the ACP run
    accepted                   created; but in-progress once an attempt has failed or a question has been answered
    working                    in-progress
    asking                     awaiting, with the questions in `await_request`
    held                       awaiting, with the approval in `await_request`; only an approver can end this wait
    scheduled                  in-progress
    done                       completed, with the answer in `output`
    failed, expired, refused   failed, with the error
    cancelled                  cancelled

ACP's run ids are UUIDs. `run_id` encodes a message id as a version 7 UUID (RFC 9562; both begin with a timestamp), and
`message_id` decodes it.

    ACP message part             type of the AIP part (docs/guides/tools.md)
    text without a name          `text`, with `mime` unless that is text/plain
    application/json             `data`
    image/*, audio/* in base64   `image`, `audio`
    text with a name             `resource`
    any other content            `blob`
    `content_url`                `link`
"""

from __future__ import annotations

import base64
import json
import re
import uuid
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from itertools import groupby
from typing import Any

from ...base.ids import ID_RANDOM_BITS, base_type, id_of_number, number_of_id
from ...errors import InvalidPayload, NotFound
from ...message import TYPE, is_message
from ...runtime.codec import as_json
from ..questions import question_of
from ..waits import reason_of

TEXT, JSON, OCTETS = "text/plain", "application/json", "application/octet-stream"
STATUS = {
    "accepted": "created",
    "working": "in-progress",
    "asking": "awaiting",
    "held": "awaiting",
    "scheduled": "in-progress",
    "done": "completed",
    "failed": "failed",
    "expired": "failed",
    "refused": "failed",
    "cancelled": "cancelled",
}
ENDED = ("completed", "failed", "cancelled")
_ROLE_NAME = re.compile(r"[a-zA-Z0-9_-]+\Z")  # The pattern in the SDK's models.

Json = Mapping[str, Any]


# Ids ---------------------------------------------------------------------------------------------------------------------


def run_id(message: str) -> str:
    number = number_of_id(message)
    at_ms, rest = number >> ID_RANDOM_BITS, number & ((1 << ID_RANDOM_BITS) - 1)
    return str(uuid.UUID(int=at_ms << 80 | 7 << 76 | 2 << 62 | rest))


def message_id(run: str) -> str:
    """Decode a run id to a message id. Raise `NotFound` if the UUID does not encode one."""
    try:
        number = uuid.UUID(run).int
        message = id_of_number("m", number >> 80 << ID_RANDOM_BITS | number & ((1 << ID_RANDOM_BITS) - 1))
    except ValueError:
        message = ""
    if not message or run_id(message) != str(uuid.UUID(run)):
        raise NotFound(f"there is no run {run[:80]!r}")
    return message


# Runs --------------------------------------------------------------------------------------------------------------------


def run_of(message: Json) -> dict[str, Any]:
    agent, status, error = base_type(message["recipient"]), status_of(message), message["error"]
    is_failed = status == "failed" and error is not None
    parts = [reason_of(message)] if message["state"] == "held" else question_of(message)["parts"]
    awaited = {"type": "message", "message": said_by(agent, parts)}
    return {
        "run_id": run_id(message["message"]),
        "agent_name": agent,
        "session_id": session_id(message["conversation"]),
        "status": status,
        "await_request": awaited if status == "awaiting" else None,
        "output": output_of(message["answer"], agent) if status == "completed" else [],
        "error": error_of(error) if is_failed else None,
        "created_at": _moment(message["accepted_at"]),
        "finished_at": _moment(message["ended_at"]) if message["ended_at"] else None,
    }


def status_of(message: Json) -> str:
    is_again = message["state"] == "accepted" and (message["failures"] or len(message["said"]) > 1)
    return STATUS["working" if is_again else message["state"]]


def session_id(conversation: str) -> str | None:
    """Return a conversation's session id, or None if its name is not a UUID because another protocol created it."""
    try:
        return str(uuid.UUID(conversation))
    except ValueError:
        return None


def error_of(error: Json) -> dict[str, Any]:
    code = "invalid_input" if error["code"].startswith(("payload.", "user.usage")) else "server_error"
    text = f"{error['message']}\n{error['hint']}" if error["hint"] else error["message"]
    return {"code": code, "message": text, "data": {"code": error["code"]}}


def _moment(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).isoformat().replace("+00:00", "Z")


# Messages ----------------------------------------------------------------------------------------------------------------


def read_input(messages: Sequence[Json], conversation: str) -> dict[str, Any]:
    """Convert a run's input to the format that agents receive (`aip.Message`). Raise `InvalidPayload` if it is invalid."""
    parts = [part for message in messages for part in _joined(message["parts"])]
    if not parts:
        raise InvalidPayload("the run has no input", hint="send a message with a part")
    return {"type": TYPE, "parts": parts, "id": "", "conversation": conversation, "metadata": {}}


def _joined(parts: Sequence[Json]) -> Iterator[dict[str, Any]]:
    """Yield a message's parts, joining adjacent texts of the same media type, since ACP clients send text in pieces."""
    for (kind, _), group in groupby(map(read_part, parts), lambda part: (part["type"], part.get("mime"))):
        same = list(group)
        yield from [{**same[0], "text": "".join(part["text"] for part in same)}] if kind == "text" else same


def read_part(part: Json) -> dict[str, Any]:
    """Convert an ACP part to an AIP part. Raise `InvalidPayload` for invalid base64 or JSON."""
    name, mime = part.get("name") or "", part.get("content_type") or TEXT
    if part.get("content_url"):
        return {"type": "link", "uri": str(part["content_url"]), "name": name, "mime": mime}
    content = part.get("content") or ""
    # `write_part` later restores the name from the last segment of `uri`. That would cut a name that contains "/", so store
    # such a name in its own field too.
    file = {"uri": name, "mime": mime} | ({"name": name} if "/" in name else {})
    if part.get("content_encoding") == "base64":
        try:
            base64.b64decode(content, validate=True)
        except ValueError:
            raise InvalidPayload(f"a part of the type {mime} is not base64") from None
        kind = mime.partition("/")[0]
        if kind in ("image", "audio") and not name:
            return {"type": kind, "mime": mime, "data": content}
        return {"type": "blob", **file, "data": content}
    if mime == JSON and not name:
        try:
            return {"type": "data", "data": json.loads(content)}
        except ValueError, RecursionError:
            raise InvalidPayload("a part of the type application/json is not JSON") from None
    if name:
        return {"type": "resource", **file, "text": content}
    return {"type": "text", "text": content} | ({"mime": mime} if mime != TEXT else {})


def output_of(answer: Any, agent: str) -> list[dict[str, Any]]:
    """Convert an agent's answer to the output of a run."""
    parts = parts_of(answer)
    return [said_by(agent, parts)] if parts else []


def said_by(agent: str, parts: Sequence[Any]) -> dict[str, Any]:
    role = f"agent/{agent}" if _ROLE_NAME.match(agent) else "agent"
    return {"role": role, "parts": [write_part(part) for part in parts]}


def parts_of(answer: Any) -> list[Any]:
    """Split an answer, or a streamed piece of it, into parts. None yields no parts."""
    if answer is None:
        return []
    if is_message(answer):
        return list(answer["parts"])
    if (
        isinstance(answer, list)
        and answer
        and all(isinstance(item, Mapping) and _is_part(item) for item in answer)
    ):
        return answer
    return [answer]


def _is_part(value: Json) -> bool:
    match value:
        case (
            {"type": "text" | "resource", "text": str()}
            | {"type": "data", "data": _}
            | {"type": "link", "uri": str()}
        ):
            return True
        case {"type": "image" | "audio" | "blob", "data": str() | bytes()}:
            return True
    return False


def write_part(part: Any) -> dict[str, Any]:
    """Convert an AIP part, or any other value in an answer, to an ACP part."""
    if isinstance(part, str):
        return {"content_type": TEXT, "content": part}
    if isinstance(part, bytes):
        return _encoded(OCTETS, part)
    if not isinstance(part, Mapping) or not _is_part(part):
        return {"content_type": JSON, "content": json.dumps(as_json(part), ensure_ascii=False)}
    name = str(part.get("name") or "") or str(part.get("uri") or "").rpartition("/")[2]
    named = {"name": name} if name else {}
    mime = str(part.get("mime") or "")
    match part["type"]:
        case "text" | "resource":
            return {**named, "content_type": mime or TEXT, "content": part["text"]}
        case "data":
            content = json.dumps(as_json(part["data"]), ensure_ascii=False)
            return {**named, "content_type": mime or JSON, "content": content}
        case "link":
            return {**named, "content_type": mime or OCTETS, "content_url": part["uri"]}
    return {**named, **_encoded(mime or OCTETS, part["data"])}


def _encoded(mime: str, data: str | bytes) -> dict[str, Any]:
    text = base64.b64encode(data).decode() if isinstance(data, bytes) else data
    return {"content_type": mime, "content": text, "content_encoding": "base64"}


# Agents ------------------------------------------------------------------------------------------------------------------


def manifest_of(name: str, manifest: Json) -> dict[str, Any]:
    """Convert an agent type's manifest to an ACP agent manifest."""
    capabilities = [
        {"name": cap, "description": str(spec.get("doc") or cap)}
        for cap, spec in sorted(manifest["capabilities"].items())
    ]
    return {
        "name": name,
        "description": str(manifest.get("doc") or name),
        "input_content_types": ["*/*"],
        "output_content_types": ["*/*"],
        "metadata": {"framework": "AIP", "capabilities": capabilities},
    }
