"""The release gate under policy, killed on its way, and its audit log changed by an attacker.

All steps are commands. The log is changed in copies of its folder, as anybody who can write to the disk could change it.
"""

from __future__ import annotations

import json
import shutil
import time
from pathlib import Path

from . import chaos
from .user import User

DENIED, KILLED, NOT_VERIFIED = 4, 5, 8
# A turn that ignores its cancellation is ended with its process by then (docs/reference/semantics.md, K2).
LAST_SCAN_S = 5.0


def a_policy_refuses_and_lets_pass(user: User) -> str:
    """Under the strict rules a run may call its agents, and they whom they are granted; a narrower grant ends the gate."""
    strict = json.loads((user.checkout / "policies/strict/config.json").read_text())
    strict["roles"]["asker"] = [{"kinds": ["call"], "types": ["records"], "capabilities": ["run.*"]}]
    strict["members"]["types"] = {"surveyor": ["asker"], "reporter": ["asker"]}
    granted, narrow = user.folder / "granted.json", user.folder / "narrow.json"
    granted.write_text(json.dumps(strict))
    strict["roles"]["operator"] = [
        {"kinds": ["*"], "types": ["*"], "capabilities": ["gate.inventory", "gate.baseline"]}
    ]
    narrow.write_text(json.dumps(strict))
    user.aip("policy", "reload", user.checkout / "policies", "--config", narrow, code=0)
    given = ("-i", f"environment={user.planted}", "-i", "output=refused")
    said = user.aip("submit", user.plan, *given, code=DENIED).stderr
    user.expect("refused.policy" in said, f"the refusal is not told: {said[-500:]}")
    refused = user.aip("audit", "query", "--refused", "-o", "json", code=0).stdout
    user.expect("refused.policy" in refused, "the refusal is not in the audit log")
    user.aip("policy", "reload", user.checkout / "policies", "--config", granted, code=0)
    user.submit(4, environment=user.planted, output="strict")
    user.expect(user.findings("strict") == user.planted_findings(), "other findings under the strict policy")
    user.aip("policy", "reload", user.checkout / "policies", code=0)
    return "refused by a narrow policy, held with its findings under the strict one"


def kill_all_ends_a_running_gate(user: User) -> str:
    large = user.folder / "to-kill"
    chaos.populate(user.planted, large)
    given = ("-i", f"environment={large}", "-i", "output=killed", "-i", "marker=killed.txt")
    run = user.aip("submit", user.plan, *given, "--detach", code=0).stdout.strip()
    marks = user.folder / "killed.txt"
    user.until(marks.exists, "no scan ended")
    began = time.monotonic()
    user.aip("kill", "--all", "--reason", "acceptance", code=0)
    took = time.monotonic() - began
    user.until_state(run, "killed")
    time.sleep(LAST_SCAN_S)
    scans = marks.read_text()
    time.sleep(1)
    user.expect(marks.read_text() == scans, "scans go on after the order")
    user.expect(not (user.folder / "killed/report.json").exists(), "a killed gate has written its report")
    user.aip("submit", user.plan, *given, code=KILLED)
    user.aip("kill", "--lift", "--all", code=0)
    user.submit(4, environment=user.planted, output="after")
    user.expect(
        user.findings("after") == user.planted_findings(), "other findings after the order was lifted"
    )
    return f"`aip kill --all` took {took:.1f} s; {len(scans.splitlines())} scans had ended"


def tampering_with_the_log_is_named(user: User) -> str:
    """Verify with a key and a checkpoint that were kept elsewhere, as docs/operate/security.md recommends."""
    hello = user.checkout / "examples/hello/plan.yaml"
    key, kept = user.folder / "audit.vkey", user.folder / "kept.checkpoint"
    user.submit(4, environment=user.planted, output="audited")
    user.aip("down", code=0)
    key.write_text(user.aip("audit", "key", code=0).stdout)
    older = user.folder / "older-home"
    shutil.copytree(user.home, older, symlinks=True)
    user.aip("submit", hello, code=0)
    user.aip("down", code=0)
    audit = user.home / "audit"
    shutil.copyfile(audit / "audit.checkpoint", kept)
    trusted = ("--trust", key, "--checkpoint", kept)
    user.aip("audit", "verify", *trusted, code=0)

    flipped = _copy(audit, user.folder / "flipped")
    text = bytearray((flipped / "audit.jsonl").read_bytes())
    text[text.index(b"policy.")] ^= 1
    (flipped / "audit.jsonl").write_bytes(text)
    cut = _copy(audit, user.folder / "cut")
    lines = (cut / "audit.jsonl").read_bytes().splitlines(keepends=True)
    (cut / "audit.jsonl").write_bytes(b"".join(lines[:-1]))
    back = _copy(older / "audit", user.folder / "back")
    # The home as it was, with its keys: another history goes on from there, longer than the one that was seen.
    for _ in range(2):
        user.aip("submit", hello, code=0, home=older)
    split = _copy(older / "audit", user.folder / "split")
    user.aip("down", code=0, home=older)
    return ", ".join(
        _expect_named(user, log, word, trusted)
        for log, word in ((flipped, "changed"), (cut, "cut tail"), (back, "rollback"), (split, "split view"))
    )


def _copy(audit: Path, to: Path) -> Path:
    shutil.copytree(audit, to)
    return to


def _expect_named(user: User, log: Path, word: str, trusted: tuple[object, ...]) -> str:
    said = user.aip("audit", "verify", log / "audit.jsonl", *trusted, code=NOT_VERIFIED).stderr
    user.expect(word in said, f"{log.name}: not named {word!r}: {said[-500:]}")
    return word
