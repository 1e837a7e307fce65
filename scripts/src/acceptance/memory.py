"""What agents were told and people added: known after `aip down`, after kill -9, and in no file once it is erased."""

from __future__ import annotations

import json
import os
import signal

from .user import User

TOLD, ASKED = "I am allergic to nuts", "Do I have a food allergy?"
ADA = "ada@example.org"


def an_assistant_knows_after_a_restart_what_it_was_told(user: User) -> str:
    plan = user.checkout / "examples/assistant/plan.yaml"

    def said(text: str) -> str:
        done = user.aip("submit", plan, "-i", f"user={ADA}", "-i", f"say={text}", code=0)
        answer: str = json.loads(done.stdout)["answer"]
        return answer

    said(TOLD)
    user.aip("down", code=0)
    answer = said(ASKED)
    user.expect(TOLD in answer, f"it answers {answer!r}")
    status = json.loads(user.aip("status", "-o", "json", code=0).stdout)
    for process in status["processes"]:
        if "cell-000000000000-" in process["role"]:
            os.kill(process["pid"], signal.SIGKILL)
    user.expect(TOLD in said(ASKED), "it does not know that any more after kill -9")
    return answer


def an_erased_person_is_in_no_file(user: User) -> str:
    user.aip("memory", "add", "team", "We release on Fridays", f"Write to {ADA} about opera", code=0)
    user.aip("memory", "add", "team", "She collects stamps", "--person", ADA, code=0)
    user.aip("memory", "erase", ADA, code=0)
    files = [path for path in (user.home / "memory").rglob("*") if path.is_file()]
    user.expect(bool(files), "everything is gone")
    for path in files:
        data = path.read_bytes()
        left = [
            word
            for word in (b"nuts", b"stamps", b"opera", b"ada")
            if word in data or word in os.fsencode(path)
        ]
        user.expect(not left, f"{path} has {left}")
    found = user.aip("memory", "search", "team", "when do we release?", code=0).stdout
    user.expect("Fridays" in found, "what others said is gone as well")
    return f"{len(files)} files searched"
