"""The export format for security systems: OCSF 1.9 events, one JSON object for each line.

    entry of the log                           OCSF class and id                       activity id and name
    a call that ended (rows of `messages`)     API Activity 6003                       99 Call
    effect.begun | done | failed               API Activity 6003, success or failure   99 Effect
    *.refused                                  API Activity 6003, failure, denied      99 Call | Effect
      if a policy refused, also                Detection Finding 2004                  1 Create
    kill…                                      Incident Finding 2005                   1 Create | 2 Update | 3 Close
    run.*, gate.* by a person                  API Activity 6003                       99, named after the action
    policy.*                                   Entity Management 3004 (a policy)       3 Update | 8 Enable …
    credential.*, role.*                       User Management 3007                    16-19
    process.*, agent.*, supervisor.*, cell.*   Application Lifecycle 6002              3 Start | 4 Stop
      if the entry reports a failure           Application Error 6008                  1 General Error
    anything else                              Base Event 0                            99, named after the entry's kind

An entry's first event carries the original log line in `raw_data`, so that the entry can be proved (`formats.py`).

Events follow the OCSF profile `record_integrity`. Each event has a fingerprint: the SHA-256 of its RFC 8785 form, without
`attestation_list`. Each event also names the previous event, so lost or added events can be detected.

The export's last event carries the log's signed checkpoint in `raw_data`. OCSF's `digital_signature` object is not used, for
two reasons. The checkpoint signs log entries rather than OCSF events, and that object has no attribute for a signature's bytes.

The table uses class 3007, because OCSF 1.9.0 deprecates class 3005 (User Access Management). The tests validate events against
the schema's repository (1.9.0-dev of 2026-07-22).
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec

from ...base.formats.canonical_json import canonical
from ...storage.settings import VERSION
from ..audit import entry_fields
from ..audit.entry_fields import Entry

SCHEMA_VERSION = "1.9.0"
PRODUCT = {"name": "Agent Infrastructure Platform", "vendor_name": "AIP", "version": VERSION}
LOG_NAME = "aip-audit"

CLASS_NAMES = {
    0: "Base Event",
    2004: "Detection Finding",
    2005: "Incident Finding",
    3004: "Entity Management",
    3007: "User Management",
    6002: "Application Lifecycle",
    6003: "API Activity",
    6008: "Application Error",
}
# The event classes that support the `ai_operation` profile.
AI_CLASSES = frozenset((3004, 3007, 6002, 6003, 6008))
OTHER = 99
SUCCESS, FAILURE = 1, 2
INFORMATIONAL, LOW, MEDIUM, HIGH, CRITICAL = 1, 2, 3, 4, 5
SEVERITIES = {1: "Informational", 2: "Low", 3: "Medium", 4: "High", 5: "Critical"}
STATUSES = {0: "Unknown", SUCCESS: "Success", FAILURE: "Failure"}
DENIED, BLOCKED = 2, 2  # OCSF's `action_id` and `disposition_id` for a refusal.
SHA_256 = {"algorithm": "SHA-256", "algorithm_id": 3, "encoding": "Hex", "encoding_id": 1}

Event = dict[str, Any]

# This encoder produces RFC 8785 output, because events have only ASCII keys and no floats. It is ten times faster than
# `canonical`.
encode_event = msgspec.json.Encoder(order="sorted").encode


class Ocsf:
    """Encodes an export as OCSF events, each of which references the fingerprint of the previous event."""

    name = "ocsf"
    version = 1

    def __init__(self) -> None:
        self._previous: dict[str, Any] | None = None

    def begin(self) -> bytes:
        return b""

    def encode(self, line: bytes, entry: dict[str, Any]) -> bytes:
        events = list(events_of(entry))
        events[0] |= raw(line)
        return b"".join(self._attested(event, entry["hash"]) for event in events)

    def extract(self, record_line: bytes) -> bytes:
        event = msgspec.json.decode(record_line)
        line = event.get("raw_data") if isinstance(event, dict) else None
        if not isinstance(line, str):
            raise ValueError("the event lacks its log entry in raw_data")
        return line.encode()

    def end(self, checkpoint: str, at: float) -> bytes:
        event = base(0, OTHER, "Checkpoint", at, INFORMATIONAL) | raw(checkpoint.encode())
        event["message"] = "the signed checkpoint that every entry of this export is proved against"
        event["metadata"] = metadata("audit.checkpoint", "checkpoint")
        return self._attested(event, "checkpoint")

    def _attested(self, event: Event, chain: str) -> bytes:
        metadata = event["metadata"]
        fingerprint = {
            **SHA_256,
            "serialization": "JCS",
            "serialization_id": 2,
            "value": hashlib.sha256(encode_event(event)).hexdigest(),
        }
        attestation = {"uid": metadata["uid"], "chain_uid": LOG_NAME, "fingerprint": fingerprint}
        if self._previous is not None:
            attestation["prev_event"] = self._previous
        self._previous = {"uid": metadata["uid"], "type_uid": event["type_uid"], "fingerprint": fingerprint}
        return encode_event({**event, "attestation_list": [attestation]}) + b"\n"


def raw(line: bytes) -> Event:
    return {
        "raw_data": line.decode(),
        "raw_data_size": len(line),
        "raw_data_hash": {**SHA_256, "value": hashlib.sha256(line).hexdigest()},
    }


# The parts of an event ----------------------------------------------------------------------------------------------


def base(class_uid: int, activity: int, name: str, at: float, severity: int) -> Event:
    return {
        "activity_id": activity,
        "activity_name": name,
        "category_uid": class_uid // 1000,
        "class_uid": class_uid,
        "class_name": CLASS_NAMES[class_uid],
        "type_uid": class_uid * 100 + activity,
        "time": round(at * 1000),
        "severity_id": severity,
        "severity": SEVERITIES[severity],
    }


def metadata(kind: str, uid: str) -> Event:
    return {
        "version": SCHEMA_VERSION,
        "product": PRODUCT,
        "profiles": ["record_integrity"],
        "log_name": LOG_NAME,
        "event_code": kind,
        "uid": uid,
    }


def event(entry: Entry, class_uid: int, activity: int, name: str, severity: int, nth: int = 0) -> Event:
    """Build an OCSF event with the fields that all events of a log entry share."""
    record = base(class_uid, activity, name, float(entry["at"]), severity)
    meta = metadata(str(entry["kind"]), f"{entry['hash']}.{nth}" if nth else str(entry["hash"]))
    meta |= {
        "original_event_uid": entry["hash"],
        "sequence": entry["index"],
        "log_source": entry["producer"],
    }
    if run := entry_fields.run_of(entry):
        meta["correlation_uid"] = run
    if tenant := entry_fields.tenant_of(entry):
        meta["tenant_uid"] = tenant
    record["metadata"] = meta
    if class_uid in AI_CLASSES and (agent := next(entry_fields.agents_of(entry), "")):
        meta["profiles"] = ["ai_operation", *meta["profiles"]]
        record["ai_agent"] = ai_agent(agent)
    return record


def status(made: Event, status_id: int, code: str = "", detail: str = "") -> Event:
    made |= {"status_id": status_id, "status": STATUSES[status_id]}
    if code:
        made["status_code"] = code
    if detail:
        made["status_detail"] = detail
    return made


def denied(made: Event) -> Event:
    """Mark an event as blocked by the guard before anything was done, using the `security_control` profile."""
    meta = made["metadata"]
    meta["profiles"] = [*meta["profiles"], "security_control"]
    return made | {
        "action_id": DENIED,
        "action": "Denied",
        "disposition_id": BLOCKED,
        "disposition": "Blocked",
    }


def ai_agent(address: str) -> Event:
    kind, _, digest = address.partition("/")[0].partition("@")
    return {"uid": address, "name": kind, **({"version": digest} if digest else {})}


def actor(entry: Entry, address: str) -> Event:
    """Build the OCSF `actor` object for the agent or process that acted, including the person if the entry names one."""
    record: Event = {"app_uid": address, "app_name": address.partition("/")[0].partition("@")[0]}
    if person := entry_fields.person_of(entry):
        record["user"] = {"name": person.removeprefix("user:"), "uid": person}
    return record


def resource(uid: str, kind: str) -> Event:
    return {"uid": uid, "type": kind}


# A function for each class of events ------------------------------------------------------------------------------------


def calls(entry: Entry) -> Iterator[Event]:
    """Yield an API Activity event for each finished call in a `messages` entry."""
    for nth, row in enumerate(entry_fields.rows_of(entry)):
        record = event(entry, 6003, OTHER, "Call", INFORMATIONAL, nth)
        code = str(row["code"] or "")
        record |= {
            "time": round(float(row["started"]) * 1000),
            "ai_agent": ai_agent(str(row["recipient"])),
            "actor": actor(entry, str(row["sender"])),
            "api": {"operation": str(row["capability"]), "request": {"uid": str(row["id"])}},
            "src_endpoint": {"svc_name": str(entry["producer"])},
            "resources": [resource(str(row["recipient"]), "agent")],
            "unmapped": {
                "causation": str(row["causation"]),
                "attempt": str(row["attempt"]),
                "ended_ms": round(float(row["ended"]) * 1000),
            },
        }
        yield status(record, FAILURE if code else SUCCESS, code)


def activity(entry: Entry) -> Iterator[Event]:
    """Yield the API Activity event for an effect, a refused message or a person's action, plus a finding if a policy refused."""
    kind, detail, subject = str(entry["kind"]), entry_fields.detail_of(entry), str(entry["subject"])
    refused = entry_fields.is_refusal(entry)
    name = "Effect" if kind.startswith("effect.") else "Call" if kind.startswith("message.") else kind
    record = event(entry, 6003, OTHER, name, MEDIUM if refused else INFORMATIONAL)
    operation = entry_fields.text_of(entry, "effect") or entry_fields.text_of(entry, "capability") or kind
    request = str(detail.get("key") or detail.get("id") or entry["hash"])
    record["actor"] = actor(entry, entry_fields.text_of(entry, "sender") or subject)
    record["api"] = {"operation": operation, "request": {"uid": request}}
    record["src_endpoint"] = {"svc_name": str(entry["producer"])}
    record["resources"] = [resource(subject, "run" if subject == entry_fields.run_of(entry) else "agent")]
    yield _with_outcome(record, entry, kind, refused)
    if entry_fields.is_policy_refusal(entry):
        yield finding(entry, operation)


def _with_outcome(made: Event, entry: Entry, kind: str, refused: bool) -> Event:
    if refused:
        return denied(status(made, FAILURE, entry_fields.code_of(entry), entry_fields.reason_of(entry)))
    if kind.endswith((".failed", ".lost")):
        return status(made, FAILURE, entry_fields.code_of(entry), entry_fields.reason_of(entry))
    if kind.endswith((".begun", ".kept", ".opened", ".unknown", ".unrecorded")):
        # Use OCSF status 0 (Unknown), since these entries do not say whether the action succeeded.
        return status(made, 0, detail=entry_fields.reason_of(entry))
    return status(made, SUCCESS)


def finding(entry: Entry, operation: str) -> Event:
    """Build the Detection Finding event that alerts to a refusal by a policy."""
    record = denied(event(entry, 2004, 1, "Create", MEDIUM, 1))
    title = f"a policy refused {operation} to {entry['subject']}"
    record |= {
        "finding_info": {
            "uid": str(entry["hash"]),
            "title": title,
            "types": [entry_fields.code_of(entry)],
            "related_events": [{"uid": str(entry["hash"]), "type_uid": 600399}],
        },
        "resources": [resource(str(entry["subject"]), "agent")],
        "is_alert": True,
        "status_id": 1,
        "status": "New",
    }
    if revision := entry_fields.text_of(entry, "revision"):
        record["policy"] = {"uid": revision, "name": "aip", "is_applied": True}
    return record


# Kill orders at these levels terminate nothing (aip/governance/kill/orders.py).
MILD_LEVELS = ("throttle", "pause")


def incident(entry: Entry) -> Iterator[Event]:
    """Yield the Incident Finding event for a kill order that was issued, enforced or revoked."""
    kind, subject = str(entry["kind"]), str(entry["subject"])
    lowered, raised = kind == "kill.lifted", kind == "kill"
    activity_id, name = (3, "Close") if lowered else (1, "Create") if raised else (2, "Update")
    level = entry_fields.text_of(entry, "level") or "terminate"
    severity = INFORMATIONAL if lowered else MEDIUM if level in MILD_LEVELS else HIGH
    record = event(entry, 2005, activity_id, name, severity)
    person = entry_fields.person_of(entry) or str(entry["producer"])
    words = {
        "Create": f"order {level} on {subject}",
        "Close": f"order revoked on {subject}",
        "Update": f"{kind}: {subject}",
    }
    state_id, state = (5, "Closed") if lowered else (1, "New") if raised else (2, "In Progress")
    record |= {
        "assignee": {"name": person.removeprefix("user:"), "uid": person},
        "desc": f"{words[name]}: {entry_fields.reason_of(entry)}",
        "finding_info_list": [{"uid": subject, "title": f"kill order on {subject}"}],
        "status_id": state_id,
        "status": state,
    }
    yield record


# Maps the last part of an entry's kind to an activity of the OCSF class Entity Management (3004).
POLICY_ACTIVITIES = {
    "staged": (1, "Create"),
    "activated": (8, "Enable"),
    "rolled_back": (3, "Update"),
    "rejected": (3, "Update"),
}


def policy(entry: Entry) -> Iterator[Event]:
    last = str(entry["kind"]).rpartition(".")[2]
    activity_id, name = POLICY_ACTIVITIES.get(last, (OTHER, str(entry["kind"])))
    rejected = last == "rejected"
    record = event(entry, 3004, activity_id, name, MEDIUM if rejected else INFORMATIONAL)
    revision = entry_fields.text_of(entry, "revision") or str(entry["subject"])
    record["entity"] = {
        "type_id": 5,
        "type": "Policy",
        "uid": revision,
        "policy": {"uid": revision, "name": str(entry["subject"])},
    }
    record["actor"] = actor(entry, str(entry["producer"]))
    yield status(record, FAILURE if rejected else SUCCESS, entry_fields.code_of(entry))


# Maps an entry's kind to an activity of the OCSF class User Management (3007).
USER_ACTIVITIES = {
    "role.granted": (16, "Assign Roles"),
    "role.removed": (17, "Remove Roles"),
    "credential.issued": (18, "Add Programmatic Credentials"),
    "credential.revoked": (19, "Remove Programmatic Credentials"),
}


def user(entry: Entry) -> Iterator[Event]:
    kind, subject = str(entry["kind"]), str(entry["subject"])
    activity_id, name = USER_ACTIVITIES.get(kind, (OTHER, kind))
    record = event(entry, 3007, activity_id, name, LOW)
    record["user"] = {"uid": subject, "name": subject.removeprefix("user:")}
    if credential := entry_fields.text_of(entry, "credential"):
        record["user"]["programmatic_credentials"] = [{"uid": credential}]
    if role := entry_fields.text_of(entry, "role"):
        record["iam_roles"] = [{"name": role}]
    record["actor"] = actor(entry, str(entry["producer"]))
    yield status(record, SUCCESS)


STARTED, STOPPED = (".started", ".adopted"), (".ended", ".fenced", ".killed_blocked", ".stopped")


def lifecycle(entry: Entry) -> Iterator[Event]:
    """Yield the OCSF event for a process or agent that started, stopped or failed."""
    kind, subject = str(entry["kind"]), str(entry["subject"])
    if entry_fields.text_of(entry, "error") or kind.endswith(("_failed", ".escalated", ".gave_up")):
        record = event(entry, 6008, 1, "General Error", MEDIUM)
        record["message"] = f"{kind}: {subject}"
        yield status(record, FAILURE, entry_fields.code_of(entry), entry_fields.reason_of(entry))
        return
    activity_id, name = OTHER, kind
    if kind.endswith(STARTED):
        activity_id, name = 3, "Start"
    elif kind.endswith(STOPPED):
        activity_id, name = 4, "Stop"
    abnormal = entry_fields.text_of(entry, "exit") == "abnormal"
    record = event(entry, 6002, activity_id, name, LOW if abnormal else INFORMATIONAL)
    record["app"] = {"name": subject.partition("/")[0], "uid": subject}
    yield status(record, FAILURE if abnormal else SUCCESS, detail=entry_fields.text_of(entry, "reason"))


def other(entry: Entry) -> Iterator[Event]:
    kind = str(entry["kind"])
    record = event(entry, 0, OTHER, kind, HIGH if kind == "audit.gap" else INFORMATIONAL)
    record["message"] = f"{kind}: {entry['subject']}"
    record["unmapped"] = {"detail": canonical(entry_fields.detail_of(entry)).decode()}
    yield record


# Maps prefixes of entry kinds to the functions that build their events. The longest matching prefix wins.
BY_KIND: Mapping[str, Callable[[Entry], Iterator[Event]]] = {
    "messages": calls,
    "effect.": activity,
    "effect.connectors": other,
    "gateway.refused": activity,
    "message.": activity,
    "tell.": activity,
    "run.": activity,
    "gate.": activity,
    "kill": incident,
    "policy.": policy,
    "credential.": user,
    "role.": user,
    "process.": lifecycle,
    "agent.": lifecycle,
    "cell.": lifecycle,
    "supervisor.": lifecycle,
}
_LONGEST_FIRST = sorted(BY_KIND, key=len, reverse=True)


def events_of(entry: Entry) -> Iterator[Event]:
    """Yield the OCSF events for one log entry. There is always at least one."""
    kind = str(entry["kind"])
    beginning = next((prefix for prefix in _LONGEST_FIRST if kind.startswith(prefix)), None)
    has_events = False
    for record in BY_KIND[beginning](entry) if beginning is not None else ():
        has_events = True
        yield record
    if not has_events:
        yield from other(entry)
