"""An approval that a rule demands leaves the calls of one answer in their order."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from nesting_kit import KINDS, Basket, ledger, obedient
from vendor_kit import running, vendors

from aip.errors import ApprovalNeeded
from aip.runtime.waits import each
from aip.testing import ScriptedModel, platform

CALLS = [("note", "A"), ("note", "B"), ("note", "C"), ("note", "D")]
PROMPT = json.dumps([[[tool, {"order": order}] for tool, order in CALLS]])
pytestmark = pytest.mark.parametrize(
    "kind", ["openai", "openai-streamed", "pydantic", "langchain", "deepagents"]
)


@pytest.fixture(autouse=True)
def vendor(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    ledger.clear()
    with vendors(monkeypatch):
        yield


def shop(kind: str, folder: Path, **options: Any) -> Any:
    (folder / "rules.yaml").write_text(
        'rules: [{capability: note, when: args.order == "B" || args.order == "D", then: approval}]'
    )
    model = ScriptedModel("writer", *[obedient] * 9, serves=["*"])
    app = running(lambda _: KINDS[kind](PROMPT, Basket()))
    return platform(app, model, policy=folder, repeat_framework_tools=[], untrusted="allow", **options)


@pytest.mark.matrix
@pytest.mark.parametrize("capability", ["durable", "plain"])
async def test_later_calls_wait_behind_a_call_that_needs_approval(
    kind: str, capability: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    async with shop(kind, tmp_path) as p:
        with pytest.raises(ApprovalNeeded) as caught:
            await p.call("app/a", capability)
    assert ledger == CALLS[:1]
    if (kind, capability) == ("langchain", "durable"):
        request.applymarker(
            pytest.mark.xfail(strict=True, reason="The second approval is asked only after the first.")
        )
    assert len(each(caught.value)) == 2 or capability == "plain" or kind == "deepagents"


@pytest.mark.matrix
@pytest.mark.parametrize("denied", ["", "B", "D"])
async def test_calls_run_in_order_after_the_approval_decision(kind: str, denied: str, tmp_path: Path) -> None:
    def approver(asked: Any) -> bool:
        return f'"{denied}"' not in "".join(asked.pieces)

    async with shop(kind, tmp_path, approver=approver) as p:
        assert (await p.call("app/a", "durable")).startswith("Done")
        assert len(p.approvals) == 2
    assert ledger == [one for one in CALLS if one[1] != denied]
