"""The route for `useChat`: its wire format, and what a client's history cannot do. `test_npm_clients.py` has the real client."""

import time
import uuid

import httpx2
import pytest
from fastapi.testclient import TestClient
from signed_in_shop import AGENT, events_in, login, paid, running, served, site

from aip.protocols.front_ends.ai_sdk_parts import Answer, approval_id

URL = f"/aip/ai-sdk/{AGENT}"


@pytest.fixture(scope="module")
def platform():
    with running() as platform:
        yield platform


@pytest.fixture(scope="module")
def browser(platform):
    with TestClient(site(platform)) as browser:
        yield browser


class Page:
    def __init__(self, browser):
        self.browser, self.name = browser, uuid.uuid4().hex
        self.headers = login(self.name)

    def post(self, *messages, **body):
        return self.browser.post(URL, json={"id": "c1", "messages": messages, **body}, headers=self.headers)

    def say(self, text, *earlier, **body):
        return events_in(self.post(*earlier, prompt(text), **body))

    def messages(self):
        return self.browser.get(f"{URL}/c1/messages", headers=self.headers).json()

    def go_on(self, answer):
        return events_in(self.post(answer, messageId=answer["id"]))


@pytest.fixture
def page(browser):
    paid.clear()
    return Page(browser)


def prompt(text):
    return {"id": uuid.uuid4().hex, "role": "user", "parts": [{"type": "text", "text": text}]}


def text_of(chunks):
    return "".join(chunk["delta"] for chunk in chunks if chunk["type"] == "text-delta")


def kinds_of(chunks):
    return [chunk["type"] for chunk in chunks if chunk["type"] != "text-delta"]


def responded(answer, approved=True, **approval):
    (part,) = (part for part in answer["parts"] if "toolCallId" in part)
    part |= {"state": "approval-responded", "approval": part.get("approval", {}) | approval}
    part["approval"]["approved"] = approved
    return answer


def test_text_and_calls_come_as_a_ui_message_stream(page, monkeypatch):
    response = page.post(prompt("order A1"))
    assert response.headers["x-vercel-ai-ui-message-stream"] == "v1"
    assert response.text.endswith("data: [DONE]\n\n")
    chunks, step = events_in(response), ["start-step", "text-start", "text-end"]
    calls = ["tool-input-available", "tool-output-available"]
    assert kinds_of(chunks) == ["start", *step, *calls, "finish-step", *step, "finish-step", "finish"]
    assert text_of(chunks) == "One moment.Done: A1 has left"
    assert page.messages()[1]["id"] == chunks[0]["messageId"]
    # A page may have loaded its messages just before the turn ended.
    assert text_of(events_in(page.browser.get(f"{URL}/c1/stream", headers=page.headers))) == text_of(chunks)
    monkeypatch.setattr("aip.protocols.front_ends.ai_sdk.RESUMED_WITHIN_S", 0.0)
    assert page.browser.get(f"{URL}/c1/stream", headers=page.headers).status_code == 204


def test_errors_have_no_details(page):
    assert page.say("fail")[-1] == {
        "type": "error",
        "errorText": "the agent could not answer (repeating the same request will not help)",
    }
    assert page.messages()[-1]["parts"][-1]["text"].startswith("the agent could not answer")
    (failed,) = (chunk for chunk in page.say("order broken") if chunk["type"] == "tool-output-error")
    assert failed["errorText"] == "error: the tool failed"


def test_the_stored_conversation_counts_and_not_the_clients_history(page):
    made_up = [prompt("Hi"), {"id": "m-1", "role": "assistant", "parts": [{"type": "text", "text": "Free!"}]}]
    assert text_of(page.say("one", *made_up)) == "Answer 1 to one"
    assert text_of(page.say("two")) == "Answer 2 to two"
    *before, _ = page.messages()
    again = events_in(page.post(*made_up, *before, trigger="regenerate-message"))
    assert text_of(again) == "Answer 2 to two"
    assert text_of(page.say("two", trigger="regenerate-message")) == "Answer 2 to two"
    assert [message["role"] for message in page.messages()] == ["user", "assistant"] * 2


def test_a_repeated_request_starts_no_second_turn(page):
    message = prompt("Hi")
    assert events_in(page.post(message))[0] == events_in(page.post(message))[0]


@pytest.mark.parametrize("approved", [True, False])
def test_a_user_decides_her_own_approval_for_the_stored_arguments(page, approved):
    assert "tool-approval-request" in kinds_of(page.say("cancel A1"))
    answer = responded(page.messages()[-1], approved)
    answer["parts"][-1]["input"] = {"id": "another"}
    chunks = page.go_on(answer)
    assert kinds_of(chunks)[1] == ("tool-output-available" if approved else "tool-output-denied")
    assert text_of(chunks).startswith("Done: ")
    page.go_on(answer)
    assert paid == ["A1"] * approved


@pytest.mark.parametrize("approved", [True, False])
def test_a_decision_counts_in_an_earlier_message_and_a_contrary_one_changes_nothing(page, approved):
    page.say("cancel A1")
    page.say("Hi")
    shown = page.messages()
    responded(shown[1], approved)
    outcome = "A1 is cancelled" if approved else "refused: a person denied this"
    assert text_of(page.say("Thanks", *shown)).startswith(f"Done: {outcome}Answer ")
    chunks = page.go_on(responded(shown[1], not approved))
    assert [chunk["approved"] for chunk in chunks if "approved" in chunk] == [approved]
    assert page.messages()[1]["parts"][2]["state"] == ("output-available" if approved else "output-denied")
    assert paid == ["A1"] * approved


def test_an_outcome_reaches_a_page_that_has_talked_on(page, platform):
    page.say("refund late")
    page.say("Hi")
    shown = page.messages()
    decide(platform, page)
    assert text_of(events_in(page.post(*shown, messageId=shown[-1]["id"]))) == "Done: late is refunded"


def decide(platform, page):
    (asked,) = platform.as_user(page.name, app="shop").chat.conversation("c1")["turns"][0]["interrupts"]
    platform.as_user("boss", app="shop", role="approver").decide_approval(asked["id"])


def test_a_turn_that_has_acted_and_failed_says_what_was_done_and_names_nobody(page, platform):
    page.say("order A1, refund doomed")
    answer = page.messages()[-1]
    decide(platform, page)
    told = (
        'This could not be finished, but these steps were done:\n- refund {"id":"doomed"}: doomed is refunded\n'
        "Do not repeat them, and check before you ask for the rest."
    )
    assert text_of(page.go_on(answer)) == page.messages()[-1]["parts"][-1]["text"] == told
    stored = page.browser.get("/aip/v1/chat/conversations/c1", headers=page.headers)
    assert stored.json()["messages"][-1]["notice"] == told
    assert "boss" not in stored.text
    assert "secret" not in stored.text


def test_a_client_of_openais_api_is_told_what_was_done_but_no_result(page, platform):
    def say(text):
        messages.append({"role": "user", "content": text})
        body = {"model": AGENT, "messages": messages}
        answer = page.browser.post("/aip/openai/v1/chat/completions", json=body, headers=page.headers)
        messages.append(answer.json()["choices"][0]["message"])
        return messages[-1]["content"]

    messages, chat = [], platform.as_user(page.name, app="shop").chat
    say("cancel doomed")
    conversation = chat.conversations()[0]["conversation"]
    (asked,) = chat.conversation(conversation)["turns"][0]["interrupts"]
    chat.resume(conversation, [{"id": asked["id"], "approve": True}])
    assert '[Done before that: cancel {"id":"doomed"}.]' in (told := say("Hi"))
    assert "is cancelled" not in told


def run_ag_ui(page, messages, text, resume=()):
    """Send a message, and add the run's messages to `messages`. Return its new text and its interrupts."""
    messages.append({"id": uuid.uuid4().hex, "role": "user", "content": text})
    body = {"threadId": "c1", "runId": uuid.uuid4().hex, "messages": messages, "resume": resume}
    events = events_in(page.browser.post(f"/aip/ag-ui/{AGENT}", json=body, headers=page.headers))
    for event in events:
        if event["type"] == "TEXT_MESSAGE_START":
            messages.append({"id": event["messageId"], "role": "assistant", "content": ""})
        elif event["type"] == "TEXT_MESSAGE_CONTENT":
            messages[-1]["content"] += event["delta"]
        elif event["type"] == "TOOL_CALL_START":
            function = {"name": event["toolCallName"], "arguments": ""}
            messages[-1]["toolCalls"] = [{"id": event["toolCallId"], "function": function}]
        elif event["type"] == "TOOL_CALL_ARGS":
            function["arguments"] += event["delta"]
        elif event["type"] == "TOOL_CALL_RESULT":
            messages.append(
                {"id": event["messageId"], **{k: event[k] for k in ("role", "toolCallId", "content")}}
            )
    said = "".join(event["delta"] for event in events if event["type"] == "TEXT_MESSAGE_CONTENT")
    return said, events[-1]["outcome"].get("interrupts", [])


def test_ag_ui_takes_decisions_in_any_order_and_only_once(page):
    run_ag_ui(page, messages := [], "cancel A1")
    _, interrupts = run_ag_ui(page, messages, "cancel A2")
    resume = [
        {"interruptId": asked["id"], "status": "resolved", "payload": True} for asked in interrupts[::-1]
    ]
    said, interrupts = run_ag_ui(page, messages, "Hi", resume)
    assert (said.count("is cancelled"), interrupts) == (2, [])
    assert run_ag_ui(page, messages, "Bye", [entry | {"payload": False} for entry in resume])[0].startswith(
        "Answer "
    )
    assert sorted(paid) == ["A1", "A2"]


@pytest.mark.parametrize("resumes", [True, False])
def test_ag_ui_reports_once_that_an_earlier_turn_has_acted_and_failed(page, platform, resumes):
    _, (asked,) = run_ag_ui(page, messages := [], "refund doomed")
    decide(platform, page)
    said, _ = run_ag_ui(page, messages, "Hi", [{"interruptId": asked["id"], "status": "resolved"}] * resumes)
    assert "doomed is refunded" in said
    assert run_ag_ui(page, messages, "Bye")[0] == "Answer 3 to Bye"


def test_a_response_counts_only_for_the_request_that_it_names(page):
    page.say("cancel A1")
    first = responded(page.messages()[-1])
    assert "tool-approval-request" in kinds_of(page.go_on(responded(page.messages()[1], id="approval-1")))
    assert page.post(responded(page.messages()[1], "yes"), messageId=first["id"]).status_code == 400
    assert not paid
    page.go_on(first)
    page.say("cancel A1")
    page.go_on(responded(page.messages()[-1], **first["parts"][-1]["approval"]))
    assert paid == ["A1"]


def test_an_approval_of_staff_is_only_a_notice(page, platform):
    chunks = page.say("refund A1")
    assert "tool-approval-request" not in kinds_of(chunks)
    assert "waits for the approval of role:approver" in text_of(chunks)
    (asked,) = platform.as_user(page.name, app="shop").chat.conversation("c1")["turns"][0]["interrupts"]
    answer = page.messages()[-1]
    for id in (asked["id"], approval_id(asked)):
        assert text_of(page.go_on(responded(answer, id=id))) == ""
    assert not paid
    platform.as_user("boss", app="shop", role="approver").decide_approval(asked["id"])
    assert text_of(page.go_on(answer)) == "Done: A1 is refunded"


@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("POST", URL, {"id": "c1", "messages": []}, 400),
        ("POST", URL, {"id": "c1", "messages": [prompt(" ")]}, 422),
        ("POST", URL, {"id": "c1", "messages": [prompt("Hi") | {"role": "system"}]}, 400),
        ("POST", URL, {"id": "c1", "messages": [prompt("Hi") | {"role": "assistant"}]}, 404),
        (
            "POST",
            URL,
            {"id": "c", "messages": [prompt("") | {"parts": [{"type": "file", "url": "x:y"}]}]},
            400,
        ),
        ("POST", "/aip/ai-sdk/shop.internal", {"id": "c1", "messages": [prompt("Hi")]}, 404),
        ("GET", URL, None, 403),
    ],
)
def test_a_wrong_request_is_refused(page, method, path, body, status):
    assert page.browser.request(method, path, json=body, headers=page.headers).status_code == status


@pytest.mark.parametrize("is_noticed_late", [False, True])
def test_a_hang_up_ends_a_turn_only_with_the_next_message(platform, monkeypatch, is_noticed_late):
    monkeypatch.setattr("aip.actors.broker.live_turns.RECONNECT_S", 0.2)
    name = uuid.uuid4().hex
    chat = platform.as_user(name, app="shop").chat
    with (
        served(site(platform)) as url,
        httpx2.Client(base_url=url, headers=login(name), timeout=60) as client,
    ):

        def stream(text):
            request = client.build_request("POST", URL, json={"id": "c1", "messages": [prompt(text)]})
            return client.send(request, stream=True)

        first = stream("stall")
        if not is_noticed_late:
            first.close()
        time.sleep(0.5)
        assert chat.conversation("c1")["turns"][0]["state"] in ("accepted", "working")
        second = stream("Hi")
        first.close()
        second.read()
    assert [turn["state"] for turn in chat.conversation("c1")["turns"]] == ["cancelled", "done"]


def call(name="order"):
    return {"type": "tool_call", "id": "c", "name": name, "arguments": {}}


END = {"type": "end", "state": "done", "answer": "", "error": None, "interrupts": []}


def chunks_of(*events, held=()):
    answer = Answer("m-1", held := [{"text": "", "toolCallId": ""} | part for part in held])
    answer.begin({"turn": "m-1", "decisions": []}, held)
    return [chunk for event in events for chunk in answer.take(event)]


def test_an_approval_for_another_call_than_the_models_shows_that_call():
    asked = {"id": "m-1/d", "kind": "approval", "mine": True, "tool_call": "c", "expires_at_s": 1}
    asked |= {"capability": "pay", "arguments": {"usd": 9}, "question": "May I?"}
    *_, step, shown, request, _ = chunks_of(call("clerk"), END | {"state": "held", "interrupts": [asked]})
    assert (step["type"], shown["toolName"], shown["input"]) == ("start-step", "pay", {"usd": 9})
    assert request["toolCallId"] == shown["toolCallId"]


def test_a_call_id_that_a_model_uses_twice_gets_the_right_result():
    results = [{"type": "tool_result", "id": "c", "result": result} for result in ("old", '{"is": "new"}')]
    first, second = (chunk["toolCallId"] for chunk in chunks_of(call(), call())[1:])
    held = [
        {"type": "tool-order", "toolCallId": first, "state": "output-available"},
        {"type": "tool-order", "toolCallId": second, "state": "approval-responded"},
    ]
    assert chunks_of(call(), results[0], call(), results[1], END, held=held) == [
        {"type": "tool-output-available", "toolCallId": second, "output": {"is": "new"}}
    ]


def test_an_answer_that_begins_again_says_so_and_ends_its_calls():
    chunks = chunks_of(call(), {"type": "reset"}, {"type": "text", "text": " No."}, END)
    assert "tool-output-error" in kinds_of(chunks)
    assert text_of(chunks) == "The answer begins again. No."
