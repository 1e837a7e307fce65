"""The receipt of one action: the entries of its approvals and its outcome, each with its proof (`entry_proof.py`).

The file is a JSON list of these proofs and nothing else, so all that a receipt says is read from signed entries. They belong
together by the salted names in `approvals` (`runtime.guard.approval.audit_name`); an effect's end follows from its key. A receipt
cannot prove that the log has no later entry.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec

from ...errors import NotFound, UsageError
from ..audit.entry_fields import EFFECT_BEGUN, EFFECT_ENDED, detail_of, text_of
from ..audit.lookup import lines_of_kinds
from ..audit.signed_log import NotVerified, SignedLog
from ..audit.signed_note import Verifier
from .entry_proof import prove, verify_proof

SUFFIX = ".receipt"
BYTES_MAX = 16 * 2**20  # A proof takes some 2 KB.
DECIDED, VOID, USED = "approval.decided", "approval.void", "approval.used"
ENDS = (*EFFECT_ENDED, "effect.unknown")

Entry = dict[str, Any]


def make(log: SignedLog, id: str, disclosed: Callable[[Entry], Any]) -> bytes:
    """The receipt for the approval with this id, or for the only action of a message or run that had any."""
    work, _, name = id.partition("/")
    written = list(_entries(log, (DECIDED, VOID, USED, EFFECT_BEGUN), work))
    entries = [one for one in written if one["index"] < log.size]
    # After a crash an approval may have been decided again, and only that decision counts.
    last = {min(_names(one)): one for one in entries if one["kind"] in (DECIDED, VOID) and _names(one)}
    decisions = [one for one in last.values() if one["kind"] == DECIDED and one["subject"] == work]

    def name_of(decision: Entry) -> str:
        return text_of(decision, "task") or text_of(disclosed(decision), "digest") or str(decision["index"])

    named = {name_of(one): one for one in decisions}
    wanted = [one for its, one in named.items() if name in ("", its)]
    if not wanted:
        unsigned = [
            one for one in written[len(entries) :] if (one["kind"], one["subject"]) == (DECIDED, work)
        ]
        if any(name in ("", name_of(one)) for one in unsigned):
            raise not_signed_yet(id)
        raise NotFound(
            f"the audit log has no decided approval {id[:120]!r}",
            hint="`aip approve` lists those that still wait, `aip audit query --kind approval.decided` the decided ones",
        )
    chosen = wanted[-1:]
    if uses := [
        one for one in entries if one["kind"] in (USED, EFFECT_BEGUN) and _names(one) & _names(wanted[-1])
    ]:
        use = next((one for one in uses if text_of(one, "state") == "succeeded"), uses[-1])
        chosen = [*(one for one in decisions if _names(one) & _names(use)), use, *_end_of(log, use)]
    if any(one not in chosen for one in wanted):
        ids = [f"{work}/{its}" for its in named]
        raise UsageError(
            f"{work} has {len(ids)} approvals", hint=f"name one: {', '.join(ids[-10:])}", ids=ids
        )
    return msgspec.json.encode([prove(log, one["index"]) for one in chosen])


def not_signed_yet(id: str) -> NotFound:
    return NotFound(
        f"the approval {id[:120]!r} is decided, but its entry in the audit log is not signed yet",
        hint="a running platform signs it within a second: try again, after `aip up` if none runs",
    )


def _entries(log: SignedLog, kinds: tuple[str, ...], word: str) -> Iterator[Entry]:
    """The entries of these kinds that contain the word, in order, and also those that are not signed yet."""
    for line in lines_of_kinds(log.path, kinds):
        if word.encode(errors="replace") in line and line.endswith(b"\n"):
            entry = msgspec.json.decode(line)
            if entry["kind"].startswith(kinds):
                yield entry


def _names(entry: Entry) -> set[str]:
    return set(detail_of(entry).get("approvals") or ())


def _end_of(log: SignedLog, use: Entry) -> list[Entry]:
    """The entry that says how an effect has ended; after a doubt, that of its resolution."""
    found: list[Entry] = []
    for one in _entries(log, ENDS, use["subject"]) if use["kind"] == EFFECT_BEGUN else ():
        is_open = not found or found[0]["kind"] in ("effect.unknown", "effect.kept")
        if is_open and one["index"] < log.size and _ends(one, use):
            found = [one]
    return found


def _ends(entry: Entry, begun: Entry) -> bool:
    is_same = (entry["subject"], text_of(entry, "key")) == (begun["subject"], text_of(begun, "key"))
    return bool(is_same and entry["kind"] in ENDS and entry["index"] > begun["index"])


def verify(data: bytes, trusted: Sequence[Verifier], witnesses_min: int = 0) -> dict[str, Any]:
    """The facts that a receipt proves. Raises `NotVerified`."""
    try:
        proofs = [
            verify_proof(one, trusted, witnesses_min) for one in msgspec.json.decode(data, type=list[str])
        ]
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise NotVerified(f"not a receipt: {error}", hint="`aip audit receipt` writes one") from None
    decisions = [one.entry for one in proofs if one.entry["kind"] == DECIDED]
    acts = [one.entry for one in proofs if one.entry["kind"] != DECIDED]
    names = sorted(name for one in decisions for name in _names(one) or [""])
    is_linked = len(decisions) == 1
    if acts:
        is_linked = acts[0]["kind"] in (USED, EFFECT_BEGUN) and names == sorted(_names(acts[0]))
    is_one_log = len({one.checkpoint.root for one in proofs}) == 1
    if not (decisions and is_linked and is_one_log and all(_ends(one, acts[0]) for one in acts[1:])):
        raise NotVerified("the entries of the receipt are not all those of one action")
    about = acts[0] if acts else decisions[0]
    outcome = "none recorded"
    if acts:
        outcome = text_of(acts[-1], "state") or acts[-1]["kind"].replace("effect.done", "succeeded")
    return {
        "work": decisions[0]["subject"],
        "agent": text_of(about, "agent") or about["subject"],
        "action": text_of(about, "capability") or text_of(about, "effect"),
        "requester": text_of(decisions[0], "person") or text_of(decisions[0], "sender"),
        "approvals": [
            {name: text_of(one, name) for name in ("decision", "by", "role", "rule")}
            | {"is_corrected": bool(detail_of(one).get("is_corrected")), "at_s": one["at"]}
            for one in decisions
        ],
        "outcome": outcome,
        "origin": proofs[0].checkpoint.origin,
        "entries": [one.entry["index"] for one in proofs],
    }
