"""Services, chat and spending in a browser, on the real platform: as its owner, and as an end user."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

sys.path.append(str(Path(__file__).parents[1] / "gateway"))
from PIL import Image
from ray_kit import CommandLine, until
from test_console_pages import PHONE, WIDE, axe, check_rules  # noqa: F401
from test_ray_console import HOSTILE, link, page, pytestmark, sync_api  # noqa: F401
from test_ray_teams import Say, scripted

from aip import File
from aip.client import Platform
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.sign_in import new_code
from aip.storage.settings import Home

# ruff: noqa: F811

expect = sync_api.expect
TALL = {"width": 1_280, "height": 2_400}  # A picture is loaded once it is in view.
AGENTS = '''
import asyncio
from pathlib import Path

import aip

class Clerk(aip.LLMAgent):
    """Answers questions about orders."""

    model = "writer"

    @aip.capability
    async def look(self, flag: str) -> str:
        while not Path(flag).exists():
            await asyncio.sleep(0.05)
        return "It is on its way."

    @aip.capability(effect=True, approval=aip.Approval("role:admin", exclude_requester=False))
    async def refund(self, flag: str) -> str:
        return "It is refunded."

    @aip.capability
    async def book(self, flag: str, ctx: aip.Context) -> str:
        return f"Table {await ctx.question('Which table?', int)} is yours."

    @aip.capability
    async def weigh(self, flag: str) -> str:
        return {}[flag]

    @aip.capability
    async def label(self, flag: str) -> aip.File:
        return aip.File("label.html", "<script>alert(1)</script>")

    @aip.capability
    async def show(self, flag: str) -> aip.File:
        return aip.File(flag, Path(flag).read_bytes())
'''
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: lamps}
models:
  writer: {base_url: "URL", model: lamps-1, prices: {input: 100, output: 200}, max_output_tokens: 100}
agents:
  clerk: {use: "lamps:Clerk"}
"""


def obeying(request: dict[str, Any]) -> Say:
    """Calls the tool of a prompt `TOOL FLAG` and tells its result; repeats any other prompt."""
    last = request["messages"][-1]
    if isinstance(last["content"], list):  # It has a picture.
        last = {**last, "content": "".join(part.get("text", "") for part in last["content"])}
    tool, _, flag = last["content"].partition(" ")
    if last["role"] == "user" and tool in ("look", "refund", "book", "weigh", "label", "show"):
        return Say("One moment.", calls=((tool, {"flag": flag}),))
    return Say(f"Well: {last['content']}")


@pytest.fixture(scope="module")
def lamps(running: Platform, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder = tmp_path_factory.mktemp("lamps")
    with scripted(obeying) as server:
        (folder / "lamps.py").write_text(AGENTS)
        (folder / "plan.yaml").write_text(PLAN.replace("URL", server.url))
        run = running.submit(folder / "plan.yaml", {})
        until(lambda: running.run(run)["state"] == "serving")
        yield run
        running.cancel(run)


def page_of(page: Any, link: str, home: Home, role: Role, person: str, query: str, **options: Any) -> Any:
    """A page of another person, in a browser profile of its own."""
    with ProjectStore(home).changed(lambda changes: None) as keys:
        code = new_code(keys, DEFAULT, role, person, time.time())
    other = page.context.browser.new_page(**options)
    other.set_default_timeout(60_000)
    other.goto(f"{link.partition('#')[0]}?{query}#code={code}")
    return other


def go_to(page: Any, name: str) -> None:
    page.get_by_role("navigation", name="Console").get_by_role("link", name=name).click()


def say(page: Any, text: str) -> Any:
    """Send a message by keyboard, and return its turn."""
    turns = page.locator(".turn")
    before = turns.count()
    expect(page.get_by_role("button", name="Send")).to_be_enabled()
    expect(page.get_by_role("textbox", name="Message")).to_be_focused()
    page.keyboard.insert_text(text)
    page.keyboard.press("Enter")
    expect(turns).to_have_count(before + 1)
    return turns.nth(before)


def test_conversation_works_from_first_message_to_deletion(page: Any, lamps: str, tmp_path: Path) -> None:
    go_to(page, "Services")
    expect(page.get_by_role("region", name="lamps")).to_contain_text("Answers questions about orders.")
    page.get_by_role("link", name="Chat with lamps.clerk").click()

    # A reload in the middle of a turn has what was said, and the rest follows once.
    turn = say(page, f"look {tmp_path / 'found'}")
    expect(turn.locator("summary")).to_contain_text("look, running")
    page.keyboard.insert_text("a draft")
    page.reload()
    expect(turn.locator("summary")).to_contain_text("look, running")
    (tmp_path / "found").touch()
    expect(turn.locator(".facts")).to_contain_text("34 tokens · $0.0044")
    expect(turn.locator(".answer")).to_have_text(["One moment.", "Well: It is on its way."])
    box = page.get_by_role("textbox", name="Message")
    expect(box).to_have_value("a draft")
    turn.get_by_role("button", name="Transcript").click()
    expect(turn.get_by_role("list", name="Steps")).to_contain_text("It is on its way.")
    box.fill("")

    # The answer to a message is lost. Sent again, the message is there once.
    page.route("**/v1/chat/turns", lambda route: (route.fetch(), route.abort()), times=1)
    box.fill(f"<b>bold</b> {HOSTILE}")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("Send the message again")
    with page.expect_response("**/v1/chat/turns"):
        page.keyboard.press("Enter")
    expect(page.locator(".turn")).to_have_count(2)
    turn = page.locator(".turn").nth(1)
    expect(turn.locator(".facts")).to_contain_text("17 tokens")
    expect(turn.locator(".answer")).to_have_text(
        "Well: <b>bold</b> <img src=x onerror=alert(1)> javascript:alert(1) \ufffdedoc\u241b[2J"
    )

    turn = say(page, "refund A1")
    expect(turn.get_by_label("Arguments")).to_contain_text("A1")
    turn.get_by_role("button", name="Approve").click()
    expect(turn.locator(".answer")).to_have_text(["One moment.", "Well: It is refunded."])

    turn = say(page, "book tonight")
    turn.get_by_role("spinbutton").fill("12")
    page.keyboard.press("Enter")
    expect(turn.locator(".answer").last).to_have_text("Well: Table 12 is yours.")

    turn = say(page, f"look {tmp_path / 'never'}")
    expect(turn.locator("summary")).to_contain_text("look, running")
    page.get_by_role("button", name="Stop the answer").click()
    expect(turn.locator(".facts")).to_contain_text("Stopped")

    page.get_by_role("button", name="Rename…").click()
    page.get_by_label("Title").fill("The lamp")
    page.keyboard.press("Enter")
    listed = page.get_by_role("navigation", name="Conversations").get_by_role("listitem")
    expect(listed).to_contain_text(["The lamp"])
    page.get_by_role("link", name="New conversation").click()
    expect(page.locator(".turn")).to_have_count(0)
    listed.get_by_role("link").filter(has_text="The lamp").click()
    expect(page.locator(".turn")).to_have_count(5)
    page.get_by_role("button", name="Delete…").click()
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    expect(listed.filter(has_text="The lamp")).to_have_count(0)

    # The eight answers of the model count once each, also after the deletion.
    page.goto(f"{page.url.partition('?')[0]}?spending&model=lamps-1")
    expect(page.get_by_role("table", name="By person").locator("tbody td")).to_contain_text(
        ["8", "136", "$0.018"]
    )


def test_an_end_user_has_the_chat_and_nothing_else(
    page: Any, link: str, lamps: str, home: Home, running: Platform
) -> None:
    CommandLine(home)("project", "grant", DEFAULT, "chat:lamps.clerk")
    hers, refused = page_of(page, link, home, Role.USER, "user:una", f"run={lamps}&chat=lamps.clerk"), []
    hers.on("response", lambda answer: answer.status < 400 or refused.append(answer.url))
    expect(hers.locator(".welcome")).to_contain_text("Chat with lamps.clerk")
    turn = say(hers, "refund B2")
    expect(turn).to_contain_text("waits for role:admin")
    assert {one.inner_text() for one in hers.get_by_role("button").all()} == {
        "Sign out",
        "Rename…",
        "Delete…",
        "Attach",
        "Withdraw",
        "Send",
    }
    assert hers.get_by_role("navigation", name="Console").get_by_role("link").all_inner_texts() == ["aip"]

    (waiting,) = [row for row in running.approvals(all=True) if row["requested_by"] == "user:una"]
    running.decide_approval(waiting["id"], False, comment="It was delivered.")
    expect(turn.locator(".answer").last).to_contain_text("It was delivered.")
    expect(turn.locator("summary")).to_contain_text("refund, failed")
    assert refused == []
    hers.close()


MARKDOWN = """**Due** in agents.py &amp; &#x202e; `<i>`

| item | usd |
|---|--:|
| lamp | 80 |

3. [shop](https://shop.example/a) ![chart](https://shop.example/b.png)
4. [a](javascript:alert(1)) [b](JaVa&#83;cript:x) [c](data:text/html,x) [d](/console?run=x) [e](//shop.example) <file:///x>
5. [f](https://bank.example@shop.example) <img src=x> <script>x</script>

```html
<b>code</b>
```"""
# Draws each beginning of a text into one node, as a stream does, and returns all that was ever in it.
STREAMED = """async said => {
  const {markdown} = await import('/console/markdown.js')
  const tags = new Set(), protocols = new Set()
  let drawn
  for (let end = 1; end <= said.length; end++) {
    drawn = markdown(said.slice(0, end), drawn)
    for (const one of drawn.node.querySelectorAll('*')) one.href ? protocols.add(one.protocol) : tags.add(one.localName)
  }
  const first = drawn.node.firstChild
  const isWhole = drawn.node.isEqualNode(markdown(said).node) && markdown(`${said}\\nmore`, drawn).node.firstChild === first
  const odd = ['>'.repeat(500), '*a '.repeat(40_000), '['.repeat(9_000), `${'*'.repeat(9_000)}a${'*'.repeat(9_000)}`]
    .map(one => markdown(`${one} end`).node)
    .every(node => node.textContent.endsWith('end') && node.querySelectorAll('*').length < 200)
  return [[...tags], [...protocols], isWhole, odd]
}"""


def test_answers_are_markdown_without_html_pictures_or_unsafe_links(
    page: Any, link: str, lamps: str, home: Home
) -> None:
    page = page_of(page, link, home, Role.OPERATOR, "user:mark", "chat=lamps.clerk")
    answer = say(page, MARKDOWN).locator(".answer")
    expect(answer.locator("pre")).to_have_text("<b>code</b>")
    expect(answer.locator("p").first).to_have_text("Well: Due in agents.py & \ufffd <i>")
    expect(answer.locator("td.right")).to_have_text("80")
    assert (
        {one.inner_text(): one.get_attribute("href") for one in answer.get_by_role("link").all()}
        == {
            "shop": "https://shop.example/a",
            "Picture: chart": "https://shop.example/b.png",
            "https://bank.example": "https://bank.example/",  # The refused link is text, and this part leads where it says.
        }
    )
    tags, protocols, is_whole, bears_odd_texts = page.evaluate(STREAMED, MARKDOWN)
    assert not {"img", "script", "b", "i"} & set(tags)
    assert set(protocols) <= {"https:", "mailto:"}
    assert (is_whole, bears_odd_texts) == (True, True)
    page.close()


def test_a_failed_tool_is_found_with_its_line(page: Any, link: str, lamps: str, home: Home) -> None:
    page = page_of(page, link, home, Role.OPERATOR, "user:finn", "chat=lamps.clerk")
    for prompt in ("weigh chandelier", "thank you"):
        say(page, prompt).get_by_role("button", name="Transcript").wait_for()
    page.goto(f"{link.partition('#')[0]}?run={lamps}")
    previews = page.locator(".calls .line")
    expect(previews).to_have_text(["thank you", "1 tool failed weigh chandelier"])
    page.get_by_role("searchbox").press_sequentially("THANK y", delay=30)
    expect(previews).to_have_text(["thank you"])
    page.get_by_role("searchbox").fill("")
    page.get_by_label("State").select_option("A tool failed")
    expect(page.locator(".calls tbody tr")).to_contain_text(["1 tool failed"])
    page.locator(".calls a").click()
    page.get_by_text("lamps.py:28", exact=True).click()
    expect(page.get_by_text("return {}[flag]")).to_be_visible()
    page.close()


@pytest.mark.timeout(600)
def test_chat_pages_have_no_accessibility_violations(
    page: Any, link: str, lamps: str, home: Home, axe: str
) -> None:
    page = page_of(page, link, home, Role.ADMIN, "user:axel", "chat=lamps.clerk", bypass_csp=True)

    def check(view: str) -> None:
        for scheme, size in (("dark", PHONE), ("light", WIDE)):
            page.emulate_media(color_scheme=scheme)
            page.set_viewport_size(size)
            check_rules(page, axe, f"{view}, {scheme}")

    page.locator(".welcome").wait_for()
    check("new conversation")
    for prompt in (MARKDOWN, "weigh it"):
        say(page, prompt).get_by_role("button", name="Transcript").wait_for()
    turn = say(page, "book tonight")
    turn.get_by_role("spinbutton").fill("12")
    check("question")
    turn.get_by_role("button", name="Answer").click()
    say(page, "refund C3").get_by_role("button", name="Approve").wait_for()
    turn.get_by_role("button", name="Transcript").click()
    turn.get_by_role("list", name="Steps").wait_for()
    check("approval and transcript")
    page.get_by_role("button", name="Withdraw").click()
    go_to(page, "Services")
    page.get_by_role("region", name="lamps").wait_for()
    check("services")
    page.locator(f"#run-{lamps}").click()
    page.locator(".calls a").first.click()
    page.get_by_role("list", name="Steps").wait_for()
    check("transcripts")
    go_to(page, "Spending")
    page.get_by_role("table", name="By day").wait_for()
    check("spending")
    page.close()


def test_files_are_attached_refused_and_downloaded(page: Any, lamps: str, tmp_path: Path) -> None:
    go_to(page, "Services")
    page.get_by_role("link", name="Chat with lamps.clerk").click()
    (tmp_path / "order (1).txt").write_text("Three lamps")
    (tmp_path / "torn.pdf").write_text("%PDF-1.7 and no more")
    page.set_input_files("#files", sorted(tmp_path.iterdir()))
    expect(page.get_by_text("cannot read torn.pdf")).to_be_visible()
    expect(page.locator(".compose .attached button")).to_have_text(["order (1).txt ×"])
    turn = say(page, "Read this")
    expect(turn.locator(".answer")).to_contain_text("Three lamps")
    expect(turn.locator(".prompt")).to_have_text("Read this")
    with page.expect_download() as saved:
        say(page, "label it").get_by_role("button", name="Download label.html").click()
    assert (saved.value.suggested_filename, saved.value.path().read_text()[:8]) == ("label.html", "<script>")


def test_pictures_are_shown_by_their_content_once_each_and_after_a_reload(
    page: Any, link: str, lamps: str, home: Home, tmp_path: Path
) -> None:
    page = page_of(page, link, home, Role.OPERATOR, "user:pia", "chat=lamps.clerk", viewport=TALL)
    for width, kind in enumerate(("png", "jpeg", "gif", "webp"), 10):
        Image.new("RGB", (width, 9)).save(tmp_path / f"{kind}.svg", kind)
    (tmp_path / "svg.png").write_text('<svg xmlns="http://www.w3.org/2000/svg" width="5" height="5"/>')
    (tmp_path / "torn.png").write_bytes(b"\x89PNG\r\n\x1a\n<script>alert(1)</script>")
    names = "svg.png", "torn.png", "png.svg", "jpeg.svg", "gif.svg", "webp.svg"
    for name in names:
        expect(say(page, f"show {tmp_path / name}").get_by_role("button", name="Good")).to_be_visible()

    def shows(*widths: int) -> None:
        until(lambda: page.evaluate("[...document.images].map(one => one.naturalWidth)") == list(widths))

    shows(10, 11, 12, 13)
    expect(page.locator(".turn .attached button")).to_have_text([f"↓ {name}" for name in names])

    # A person's own picture is shown too, and not again with the answer that repeats its link.
    own = File("png.svg", (tmp_path / "png.svg").read_bytes())
    turn = say(page, f'See ![the lamp](aip-file:{own.sha256}/lamp.png "A title")')
    expect(turn.get_by_role("button", name="Good")).to_be_visible()
    expect(turn.get_by_role("img", name="lamp.png")).to_have_count(1)
    page.reload()
    shows(10, 11, 12, 13, 10)
    page.close()


def test_a_call_is_corrected_in_the_chat_and_from_the_link_of_a_notification(
    page: Any, link: str, lamps: str, running: Platform
) -> None:
    def correct(typed: str) -> None:
        page.get_by_label("Arguments, as JSON").fill(typed)
        page.get_by_role("button", name="Approve with these").click()

    go_to(page, "Services")
    page.get_by_role("link", name="Chat with lamps.clerk").click()
    turn = say(page, "refund C1")
    turn.get_by_role("button", name="Correct…").click()
    for typed, problem in (("{", "JSON"), ('{"flag": 7}', "invalid")):
        correct(typed)
        expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text(problem)
    correct('{"flag": "C2"}')
    expect(turn.locator(".answer").last).to_contain_text('flag = "C2"')

    page.get_by_role("textbox", name="Message").click()
    say(page, "refund C3")
    (row,) = until(lambda: [one for one in running.approvals() if one["arguments"] == {"flag": "C3"}])
    page.goto(f"{link.partition('#')[0]}?project=default&approval={row['id']}")
    page.get_by_role("textbox", name="flag").fill("C4")
    page.get_by_role("button", name="Approve with 1 correction").click()
    expect(page.get_by_role("heading", name="Approved with corrections")).to_be_visible()
    until(lambda: "C4" in str(running.message(row["message"])))


def test_a_turn_is_rated_and_found_by_its_rating(page: Any, lamps: str, running: Platform) -> None:
    go_to(page, "Services")
    page.get_by_role("link", name="Chat with lamps.clerk").click()
    say(page, "Any lamps?").get_by_role("button", name="Bad…").click()
    page.get_by_label("What was wrong?").fill("It repeats me")
    page.get_by_role("button", name="Rate", exact=True).click()
    expect(page.get_by_role("button", pressed=True)).to_have_text("Bad…")
    (row,) = running.transcripts(run=lamps, rating="bad")["transcripts"]
    assert "rated bad It repeats me" in CommandLine(running.home)("transcript", "show", row["id"])
    assert row["id"] in CommandLine(running.home)("transcript", "list", "--rating", "bad", "-o", "json")


def test_a_person_talks_on_while_requests_wait(page: Any, running: Platform, tmp_path: Path) -> None:
    with scripted(obeying) as server:
        plan = PLAN.replace("URL", server.url).replace("{name: lamps}", "{name: bulbs}")
        (tmp_path / "lamps.py").write_text(AGENTS)
        (tmp_path / "plan.yaml").write_text(plan)
        run = running.submit(tmp_path / "plan.yaml", {})
        try:
            go_to(page, "Services")
            page.get_by_role("link", name="Chat with bulbs.clerk").click()
            for order in "AB":
                expect(say(page, f"refund {order}")).to_contain_text("Waits for an approval")
            expect(say(page, "Open?")).to_contain_text("Well: Open?")
            expect(say(page, "look never").locator("summary")).to_contain_text("look, running")
            page.get_by_role("button", name="Stop the answer").click()
            turns = page.locator(".turn")
            expect(turns.last).to_contain_text("Stopped")
            turns.nth(1).get_by_role("button", name="Withdraw").click()
            expect(turns.last).to_contain_text("refund B")
            turns.first.get_by_role("button", name="Approve").click()
            expect(turns.last).to_contain_text("Well: It is refunded.")
            expect(page.locator(".prompt")).to_have_text(["Open?", "look never", "refund B", "refund A"])
        finally:
            running.cancel(run)


def test_a_person_forgets_what_is_remembered(page: Any, link: str, lamps: str, running: Platform) -> None:
    for person, text in (
        ("user:mia", "My dog is <b>Biscuit</b>"),
        ("user:mia", "I live in Oslo"),
        ("user:tom", "Mine"),
    ):
        running.call(f"memory/{person}", "remember", {"text": text, "person": person})
    hers = page_of(page, link, running.home, Role.USER, "user:mia", "chat")
    hers.get_by_role("link", name="What is remembered of you").click()
    expect(hers.locator("section p")).to_have_text(["I live in Oslo", "My dog is <b>Biscuit</b>"])
    hers.get_by_role("button", name="Forget…").first.click()
    hers.get_by_role("dialog").get_by_role("button", name="Forget").click()
    expect(hers.locator("section p")).to_have_text(["My dog is <b>Biscuit</b>"])
    hers.close()
