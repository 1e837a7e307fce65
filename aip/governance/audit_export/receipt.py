"""Creates and verifies the receipt for an action: the log entries of its approvals and outcome, each with a proof.

A receipt is a JSON list of these proofs (`entry_proof.py`) and nothing else. So everything in a receipt comes from signed
entries. Entries belong to the same action if their `approvals` fields name the same approval. Those names are salted hashes
(`runtime.guard.approval.audit_name`). The entries for an effect's start and outcome are matched by the effect's idempotency
key. A receipt cannot prove that the log has no later entry about the action.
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
BYTES_MAX = 16 * 2**20  # The size limit of a receipt. One proof takes about 2 KB.
DECIDED, VOID, USED = "approval.decided", "approval.void", "approval.used"
ENDS = (*EFFECT_ENDED, "effect.unknown")

Entry = dict[str, Any]


def make(log: SignedLog, id: str, disclosed: Callable[[Entry], Any]) -> bytes:
    """Build the receipt for an approved action: its audit log entries, each with a proof.

    `id` is the approval's id. It may also be the id of a message or run that had just one approved action. `disclosed` decrypts
    an entry.
    """
    work, _, name = id.partition("/")
    written = list(_entries(log, (DECIDED, VOID, USED, EFFECT_BEGUN), work))
    entries = [entry for entry in written if entry["index"] < log.size]
    # After a crash, the same approval request may have been answered twice. Only the last decision counts.
    last = {
        min(_names(entry)): entry for entry in entries if entry["kind"] in (DECIDED, VOID) and _names(entry)
    }
    decisions = [entry for entry in last.values() if entry["kind"] == DECIDED and entry["subject"] == work]

    def name_of(decision: Entry) -> str:
        return text_of(decision, "task") or text_of(disclosed(decision), "digest") or str(decision["index"])

    named = {name_of(entry): entry for entry in decisions}
    wanted = [entry for key, entry in named.items() if name in ("", key)]
    if not wanted:
        unsigned = [
            entry for entry in written[len(entries) :] if (entry["kind"], entry["subject"]) == (DECIDED, work)
        ]
        if any(name in ("", name_of(entry)) for entry in unsigned):
            raise not_signed_yet(id)
        raise NotFound(
            f"the audit log has no decided approval {id[:120]!r}",
            hint="`aip approve` lists those that still wait, `aip audit query --kind approval.decided` the decided ones",
        )
    chosen = wanted[-1:]
    if uses := [
        entry
        for entry in entries
        if entry["kind"] in (USED, EFFECT_BEGUN) and _names(entry) & _names(wanted[-1])
    ]:
        use = next((entry for entry in uses if text_of(entry, "state") == "succeeded"), uses[-1])
        chosen = [*(entry for entry in decisions if _names(entry) & _names(use)), use, *_end_of(log, use)]
    if any(entry not in chosen for entry in wanted):
        ids = [f"{work}/{key}" for key in named]
        raise UsageError(
            f"the id is ambiguous: {work} has {len(ids)} approvals",
            hint=f"name one: {', '.join(ids[-10:])}",
            ids=ids,
        )
    return msgspec.json.encode([prove(log, entry["index"]) for entry in chosen])


def not_signed_yet(id: str) -> NotFound:
    return NotFound(
        f"the approval {id[:120]!r} is decided, but its entry in the audit log is not signed yet",
        hint="a running platform signs it within a second: try again, after `aip up` if none runs",
    )


def _entries(log: SignedLog, kinds: tuple[str, ...], word: str) -> Iterator[Entry]:
    """Yield, in order, the entries of these kinds whose line contains `word`, including entries that are not signed yet."""
    for line in lines_of_kinds(log.path, kinds):
        if word.encode(errors="replace") in line and line.endswith(b"\n"):
            entry = msgspec.json.decode(line)
            if entry["kind"].startswith(kinds):
                yield entry


def _names(entry: Entry) -> set[str]:
    return set(detail_of(entry).get("approvals") or ())


def _end_of(log: SignedLog, use: Entry) -> list[Entry]:
    """Find the signed log entry with an effect's outcome. `use` is the entry that logged the effect's start.

    Returns a list with that one entry, or an empty list. A first outcome may be "unknown" or "queued". A later entry with the
    final outcome then replaces it.
    """
    outcome: list[Entry] = []
    for entry in _entries(log, ENDS, use["subject"]) if use["kind"] == EFFECT_BEGUN else ():
        is_open = not outcome or outcome[0]["kind"] in ("effect.unknown", "effect.kept")
        if is_open and entry["index"] < log.size and _ends(entry, use):
            outcome = [entry]
    return outcome


def _ends(entry: Entry, begun: Entry) -> bool:
    is_same = (entry["subject"], text_of(entry, "key")) == (begun["subject"], text_of(begun, "key"))
    return bool(is_same and entry["kind"] in ENDS and entry["index"] > begun["index"])


def verify(data: bytes, trusted: Sequence[Verifier], witnesses_min: int = 0) -> dict[str, Any]:
    """Verify a receipt and return the facts that it proves. Raises `NotVerified`."""
    try:
        proofs = [
            verify_proof(text, trusted, witnesses_min) for text in msgspec.json.decode(data, type=list[str])
        ]
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise NotVerified(f"not a receipt: {error}", hint="`aip audit receipt` writes one") from None
    decisions = [proof.entry for proof in proofs if proof.entry["kind"] == DECIDED]
    acts = [proof.entry for proof in proofs if proof.entry["kind"] != DECIDED]
    names = sorted(name for entry in decisions for name in _names(entry) or [""])
    is_linked = len(decisions) == 1
    if acts:
        is_linked = acts[0]["kind"] in (USED, EFFECT_BEGUN) and names == sorted(_names(acts[0]))
    is_one_log = len({proof.checkpoint.root for proof in proofs}) == 1
    if not (decisions and is_linked and is_one_log and all(_ends(act, acts[0]) for act in acts[1:])):
        raise NotVerified("the entries of the receipt do not all belong to one action")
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
            {name: text_of(entry, name) for name in ("decision", "by", "role", "rule")}
            | {"is_corrected": bool(detail_of(entry).get("is_corrected")), "at_s": entry["at"]}
            for entry in decisions
        ],
        "outcome": outcome,
        "origin": proofs[0].checkpoint.origin,
        "entries": [proof.entry["index"] for proof in proofs],
    }
