"""Converts the broker's messages to A2A tasks. Does no I/O. A parameter `message` is a dict from `aip.messaging.views`.

    state of the message   state of the A2A task
    accepted               SUBMITTED
    working                WORKING
    asking                 INPUT_REQUIRED; the status has the agent's questions
    held                   AUTH_REQUIRED (A2A 1.0, 7.6); the status has the pending approval
    scheduled              WORKING; the status has the time at which the sleeping agent continues
    done                   COMPLETED; the answer is an artifact, or the status message if the agent answered with a message
    failed, expired        FAILED, with the error
    refused                REJECTED, with the reason
    cancelled              CANCELED

A task has the same id as its message. If some content of the attached files did not reach the model, the status message of the
completed task says so, both in its text and in its metadata under `LEFT_OUT_KEY`.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from typing import Any

from a2a.types import Artifact, Message, Role, Task, TaskState, TaskStatus
from google.protobuf.struct_pb2 import Struct
from google.protobuf.timestamp_pb2 import Timestamp

from ...file import LEFT_OUT
from ...message import TYPE, is_message, text_message
from ...runtime.codec import as_json
from ..questions import question_of
from ..waits import reason_of
from .parts import ANSWER, UNCHUNKED, fitted, parts_of, read_part, value_of

STATES = {
    "accepted": TaskState.TASK_STATE_SUBMITTED,
    "working": TaskState.TASK_STATE_WORKING,
    "asking": TaskState.TASK_STATE_INPUT_REQUIRED,
    "held": TaskState.TASK_STATE_AUTH_REQUIRED,
    "scheduled": TaskState.TASK_STATE_WORKING,
    "done": TaskState.TASK_STATE_COMPLETED,
    "failed": TaskState.TASK_STATE_FAILED,
    "expired": TaskState.TASK_STATE_FAILED,
    "refused": TaskState.TASK_STATE_REJECTED,
    "cancelled": TaskState.TASK_STATE_CANCELED,
}
ENDED = ("done", "failed", "expired", "refused", "cancelled")
LEFT_OUT_KEY = "aip.left_out"  # The metadata key that lists the content that did not reach the model.

Json = Mapping[str, Any]


# Tasks -------------------------------------------------------------------------------------------------------------------


def task_of(message: Json, history: int | None = None, *, artifacts: bool = True) -> Task:
    """Convert a durable message to an A2A task. `history` limits the task's history to its last entries; None keeps all."""
    entries = message["said"]
    first = 0 if history is None else max(0, len(entries) - history)
    return Task(
        id=message["message"],
        context_id=message["conversation"],
        status=status_of(message),
        artifacts=[artifact for artifact in [artifact_of(message)] if artifact] if artifacts else [],
        history=[_said(message, entry, first + place) for place, entry in enumerate(entries[first:])],
    )


def status_of(message: Json) -> TaskStatus:
    at = Timestamp()
    at.FromMilliseconds(int(message["changed_at"] * 1_000))
    return TaskStatus(state=STATES[message["state"]], message=_status_message(message), timestamp=at)


def _status_message(message: Json) -> Message | None:
    error = message["error"]
    if message["state"] == "asking":
        return _said(message, question_of(message), len(message["said"]))
    if reason := reason_of(message):
        return _agents(message, reason)
    if message["state"] == "done" and is_message(message["answer"]):
        return reply_of(message)
    if gaps := message.get("left_out"):
        return _with_left_out(_agents(message, "\n".join(LEFT_OUT + gap for gap in gaps)), message)
    if message["state"] in ENDED and error:
        text = f"{error['message']}\n{error['hint']}" if error["hint"] else error["message"]
        return _agents(message, text)
    return None


def progress_of(message: Json, text: str) -> TaskStatus:
    """Return the task's status with the agent's progress text as its message."""
    status = status_of(message)
    status.message.CopyFrom(_agents(message, text))
    return status


def _agents(message: Json, text: str) -> Message:
    return _said(message, {"role": "agent", **text_message(text)}, len(message["said"]))


def reply_of(message: Json) -> Message:
    """Convert `message["answer"]` to an A2A message. That answer must be a complete message with parts (`aip.Message`)."""
    return _with_left_out(
        _said(message, {**message["answer"], "role": "agent"}, len(message["said"])), message
    )


def _with_left_out(said: Message, message: Json) -> Message:
    if gaps := message.get("left_out"):
        said.metadata[LEFT_OUT_KEY] = gaps
    return said


def artifact_of(message: Json) -> Artifact | None:
    """Return a finished message's answer as an artifact. Return None if it is unfinished, or the answer is a message."""
    if message["state"] != "done" or is_message(message["answer"]):
        return None
    result = artifact(message["answer"])
    if result is not None and any(
        a.HasField("text") and b.HasField("text") for a, b in pairwise(result.parts)
    ):
        result.metadata[UNCHUNKED] = True  # Tell AIP clients not to join these texts: they are not chunks.
    return result


def artifact(*answers: Any) -> Artifact | None:
    """Convert an answer, or its streamed pieces, to an artifact. Return None if there is no content."""
    parts = [part for answer in answers for part in parts_of(answer)]
    return Artifact(artifact_id=ANSWER, name=ANSWER, parts=parts) if parts else None


def _said(message: Json, said: Json, place: int) -> Message:
    """Convert the conversation entry at index `place` to an A2A message."""
    is_agents = said.get("role") == "agent"
    return Message(
        message_id=said.get("id") or f"{message['message']}.{place}",
        context_id=message["conversation"],
        task_id=message["message"],
        role=Role.ROLE_AGENT if is_agents else Role.ROLE_USER,
        parts=parts_of(said),
        metadata=fitted(as_json(said["metadata"]), Struct()) if said.get("metadata") else None,
    )


# Messages ----------------------------------------------------------------------------------------------------------------


def read_message(message: Message, conversation: str) -> dict[str, Any]:
    """Convert a client's message to the format that agents receive (`aip.Message`)."""
    return {
        "type": TYPE,
        "parts": [read_part(part) for part in message.parts],
        "id": message.message_id,
        "conversation": conversation,
        "metadata": value_of(message.metadata),
    }
