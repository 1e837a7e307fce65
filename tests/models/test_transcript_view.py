"""The transcript of a real loop, as JSON and in a terminal."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from model_kit import model
from scripted_server import scripted
from test_durable_ask import KEY, Support, approval_of, doing

from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.errors import InvalidPayload
from aip.orchestration.stored_runs import transcript_view
from aip.orchestration.stored_runs.transcript_view import view
from aip.runtime.guard.approval import APPROVED, Grant, denial, label
from aip.runtime.guard.question import encode_answers
from aip.runtime.transcripts.files import TranscriptFiles
from aip.runtime.transcripts.step_log import Log
from aip.storage.settings import Home
from aip.testing import platform

Json = dict[str, Any]

PROMPT = "order refund"


async def refund(answer: Any = None, prompt: str = PROMPT) -> tuple[Json, Log, list[Json]]:
    """The view while the refund waits, the log after the approval or this denial, and the requests that the model got."""
    with scripted(doing) as server:
        async with platform(Support, model(server)) as p:
            digest = (await approval_of(p, prompt)).digest
            (log,) = p.steps.table.logs.values()
            waiting = view(log)
            fields: Json = {
                "labels": ((APPROVED, label([Grant(digest, "role:editor"), Grant(digest, "user:eve")])),)
            }
            if answer is not None:
                fields = {"answers": encode_answers({digest: answer})}
            await p.call("support/a", "ask", prompt=prompt, fields=KEY | fields)
    return waiting, log, server.requests


async def test_the_view_has_each_step_with_its_request_answer_approval_and_cost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    waiting, log, requests = await refund()
    assert (waiting["state"], waiting["steps"][-1]["state"]) == ("waiting", "waiting")
    assert waiting["steps"][-1]["approvals"][0]["decision"] == "waiting"
    found = json.loads(json.dumps(view(log, whole=True)))
    steps = [one for one in found["steps"] if one["kind"] != "step"]
    assert [one["capability"] for one in steps] == ["chat", "order", "chat", "refund", "chat"]
    assert [(one["attempt"], one["tries"]) for one in steps] == [(1, 1), (1, 1), (1, 1), (2, 2), (2, 1)]
    assert [one["state"] for one in found["attempts"]] == ["waiting", "succeeded"]
    assert (found["arguments"], found["result"]) == ({"prompt": PROMPT}, steps[4]["result"]["text"])
    assert [one["request"]["messages"] for one in steps[::2]] == [one["messages"] for one in requests]
    assert steps[3]["request"] == json.loads(steps[2]["result"]["tool_calls"][0]["arguments"])
    (approval,) = steps[3]["approvals"]
    assert (approval["decision"], approval["by"]) == ("approved", ["role:editor", "user:eve"])
    assert found["usage"]["tokens"] == 3 * 17
    assert found["usage"]["usd_micro"] == 3 * steps[0]["result"]["usage"]["usd_micro"] > 0
    short = view(log)["steps"][4]
    assert short["continues"] == {"step": 3, "messages": 3}
    assert short["request"]["messages"] == requests[2]["messages"][3:]
    monkeypatch.setattr(transcript_view, "WHOLE_BYTES_MAX", 100)
    with pytest.raises(InvalidPayload, match="the limit is 100"):
        view(log, whole=True)


@pytest.mark.parametrize(
    ("answer", "shown"),
    [
        (denial("user:eve", "too much"), ("denied", ["user:eve"], "too much")),
        (denial("", ""), ("expired", [], "")),
    ],
)
async def test_the_view_says_how_an_approval_was_refused(answer: Any, shown: Any) -> None:
    _, log, _ = await refund(answer)
    (approval,) = view(log)["steps"][3]["approvals"]
    assert (approval["decision"], approval["by"], approval["comment"]) == shown


async def test_the_commands_need_no_platform_and_a_prompt_stays_text(tmp_path: Path) -> None:
    def typed(words: str, exit_code: int = 0) -> str:
        result = CliRunner().invoke(aip, words.split(), obj=Session(Home(tmp_path), clock=lambda: 1.0))
        assert result.exit_code == exit_code, result.output
        return result.output

    assert "no transcripts yet" in typed("transcript show last", 2)
    _, log, _ = await refund(prompt=f"{PROMPT} hello \x1b[2J[red]\n9    call  forged")
    TranscriptFiles(Home(tmp_path).state).write([log], 0.0)
    assert "support.ask" in typed("transcript list --agent support")
    assert json.loads(typed("transcript list -o json"))[0]["id"] == log.work.id
    whole = view(log, whole=True)
    totals = {"total_usage": whole["usage"], "is_partial": False}
    assert json.loads(typed(f"transcript show {log.work.id} --whole -o json")) == {**whole, **totals}
    shown = typed("transcript show last")
    assert "approved  role:editor, user:eve" in shown
    assert "[red]" in shown
    assert "\x1b" not in shown
    assert [line[0] for line in shown.splitlines() if line[:1].isdigit()] == list("123456")
