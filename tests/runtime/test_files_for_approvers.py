"""Q21: files that go as bytes to a recipient whose parameters the cell does not know, such as a sandboxed agent."""

from typing import Any, ClassVar

import pytest

import aip
from aip.agent.files import bytes_as_links
from aip.runtime.terms import Terms
from aip.testing import platform

BILL = aip.File("bill.txt", "Total 900\n" * 20_000)  # More than an approver is shown as text.
PART = BILL.model_dump()


class Boxed(aip.Agent):
    open_ended: ClassVar[bool] = True

    def terms_of(self, capability: str) -> Terms:
        return Terms(approval=aip.Approval("user:ada", when="documents[0].uri == 'bill.txt' && usd > 500"))

    async def handle(self, capability: str, arguments: dict[str, Any], ctx: aip.Context) -> Any:
        return [arguments, [one.text() for one in await ctx.files(BILL.link)]]


@pytest.mark.parametrize(
    ("sent", "shown"),
    [
        (PART, BILL.link),
        ({**PART, "to": "eve"}, {**PART, "data": BILL.link, "to": "eve"}),
        ({**PART, "uri": "//eve/bill.txt"}, {**PART, "uri": "//eve/bill.txt", "data": BILL.link}),
        ({"bill.txt": [BILL.data]}, {"bill.txt": [BILL.link]}),
        ({**PART, "data": "no base64!"}, {**PART, "data": "no base64!"}),
        (b"key", b"key"),
    ],
    ids=["part", "further field", "address", "bytes", "invalid", "few bytes"],
)
def test_link_replaces_only_the_files_bytes(sent: Any, shown: Any) -> None:
    assert bytes_as_links({"document": sent})[0] == {"document": shown}


async def test_the_approver_gets_a_link_and_the_tool_its_bytes() -> None:
    shown = {"documents": [BILL.link], "usd": 900}
    decisions = [{**shown, "documents": [BILL.link, "more"]}, {**shown, "usd": 800}]
    async with platform(Boxed, approver=lambda _: decisions.pop(0)) as p:
        got, stored = await p.call("boxed/a", "pay", documents=[BILL], usd=900)
    assert [one.arguments for one in p.approvals] == [shown, shown]
    assert "an argument that has the file bill.txt cannot be changed" in p.approvals[1].question
    assert (got, stored) == ({"documents": [PART], "usd": 800}, [BILL.text()])
