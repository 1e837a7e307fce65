"""Splits an audit entry's fields into "facts", which stay readable, and "content", which is encrypted. It does no I/O.

Facts are numbers and the fields listed in `FACTS`: names, ids and codes. Everything else is content, and is encrypted with a
person's key (`erasure.py`). So a new field or kind of entry is encrypted by default. An unsalted digest is content too, since a
reader could test guesses against it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ...base.ids import name_of_key, person_name
from ...runtime.envelope import BUSINESS_VALUE
from ...runtime.guard.conversations import NAME_CHARS_MAX, conversation_owner
from ...runtime.turns.audit_note import PREFIX
from .entry_fields import AGENT_FIELDS, run_said

CONTENT = "content"  # The field of an entry's detail that holds the encrypted content.
# The name of the key that encrypts content whose person is unknown. Many people share this key, so an erasure never destroys
# it.
ANYBODY = "aip:anybody"

FACTS = frozenset(
    """act address agent approvers asked at attempt budget buyer by capability cell code council decision doubt effect envelope
    fence from holder id key kind member person personal persons policy primary project revision role root rows rules run sender
    approvals rule opa_decision opa_policy spelled state step task tasks tenant to transaction work""".split()  # noqa: SIM905
)
# An entry is stored unencrypted if its kind has one of these prefixes. `PREFIX` marks the events that agents write; the agent's
# author is responsible for their content. The other prefixes mark platform events, which contain no message data.
WITHOUT_CONTENT = (
    PREFIX,
    *"""agent.announced agent.blocked_loop artifacts. audit. backup. cell.killed cell.not_adopted clock. code. consensus.
    council.equivocation credential. disk. effect.connectors guard. home. keys. kill lease. node. platform. policy.
    process.ended process.killed process.start project. retention. role. settings. site. slots. speaker.
    supervisor. upgrade.""".split(),  # noqa: SIM905
)
# These fields hold an effect's idempotency key. Such a key may contain a digest of a tool call's arguments, or the value
# of a business key. Both are masked, and the whole key is content.
KEYS = ("key", "asked")


def split(
    kind: str, detail: Mapping[str, Any], mask: Callable[[str], str] = str
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Split an entry's `detail` into two dicts: the fields that stay readable, and the fields to encrypt.

    An effect's idempotency key may contain digests of private data. `mask` hides those digests, so that the masked key can stay
    readable.
    """
    if kind.startswith(WITHOUT_CONTENT):
        return dict(detail), {}
    facts: dict[str, Any] = {}
    content: dict[str, Any] = {}
    for name, value in detail.items():
        is_fact = name in FACTS or not value or isinstance(value, int | float)
        (facts if is_fact else content)[name] = value
        if name in KEYS and isinstance(value, str) and (masked := mask(value)) != value:
            facts[name], content[name] = masked, value
    _reveal(kind, facts, content, mask)
    return facts, content


def _reveal(kind: str, facts: dict[str, Any], content: dict[str, Any], mask: Callable[[str], str]) -> None:
    """Add to `facts` those parts of an entry's `content` that hold no private data."""
    if kind == "rule.logged" and "then" in content:
        facts["then"] = content.pop("then")
    # Here `what` and `why` hold only a model or tool name and text written by AIP, so they stay readable.
    if kind.startswith("ungoverned."):
        facts |= {name: content.pop(name) for name in ("what", "why") if name in content}
    if isinstance(names := facts.get("approvals"), list):
        facts["approvals"], content["approvals"] = [mask(str(approval)) for approval in names], names
    # Only the rule ids stay readable, since a rule's text may quote arguments.
    if isinstance(reasons := content.get("reasons"), list):
        facts["rules"] = [
            reason["rule"] for reason in reasons if isinstance(reason, Mapping) and "rule" in reason
        ]


def has_plain_content(kind: str, detail: Mapping[str, Any]) -> bool:
    """Return whether an entry's `detail` has plain-text fields that `split` would encrypt.

    Older AIP versions wrote such entries.

    A value does not count if its digests are already masked.
    """
    has_value = any(BUSINESS_VALUE.search(str(detail.get(name, ""))) for name in KEYS)
    return has_value or (CONTENT not in detail and bool(split(kind, detail)[1]))


def holder(person: str) -> str:
    """Return the name of the key that encrypts a person's content."""
    return f"user:{person_name(person)}"


def holder_of(kind: str, subject: str, facts: Mapping[str, Any], submitter: Callable[[str], str]) -> str:
    """Return the name of the key that encrypts an entry's content.

    The key belongs to the person on whose behalf the logged action was taken. If that person is unknown, the name is `ANYBODY`.

    `facts` holds the entry's unencrypted fields. `submitter` takes a run id and returns the person who submitted that run.
    """
    person = str(facts.get("person") or "")
    for address in () if person else (subject, *(str(facts.get(name, "")) for name in AGENT_FIELDS)):
        if address.startswith("client/user:"):
            return holder(name_of_key(address.removeprefix("client/")))
        # Longer names were hashed, so skip them.
        if 0 < len(name := conversation_owner(address)) <= NAME_CHARS_MAX:
            return holder(name_of_key(name))
    person = person or submitter(run_said(str(facts.get("run") or ""), kind, subject))
    return holder(person) if person else ANYBODY
