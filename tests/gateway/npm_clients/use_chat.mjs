// Runs the real hook `useChat` against the shop of signed_in_shop.py, whose URL is the argument.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { useChat } from "@ai-sdk/react";
import { DefaultChatTransport, lastAssistantMessageIsCompleteWithApprovalResponses, validateUIMessages } from "ai";
import { createElement } from "react";
import { create } from "react-test-renderer";

const shop = process.argv[2];
const api = `${shop}/aip/ai-sdk/shop.support`;

async function until(condition) {
  for (let tries = 0; !(await condition()); tries++) {
    assert.ok(tries < 3000, `never true: ${condition}`);
    await sleep(10);
  }
}

/** Renders a page with the hook. `chat` is what the hook has returned last. */
async function open(user = crypto.randomUUID(), options = {}) {
  const headers = { Authorization: `Bearer login-${user}` };
  const page = {
    user,
    requests: 0,
    parts: (at = -1) => page.chat.messages.at(at).parts.filter((part) => part.type !== "step-start"),
    shown: (at = -1) => page.parts(at).map((part) => part.text ?? `${part.type} ${part.state}`),
    stored: async () => (await fetch(`${api}/c1/messages`, { headers })).json(),
    async settle(work) {
      await work;
      await sleep(20);
      await until(() => ["ready", "error"].includes(page.chat.status));
    },
    say: (text, more) => page.settle(page.chat.sendMessage({ text, ...more })),
    async respond(approved, at = -1) {
      const before = page.requests;
      for (const { state, approval } of page.parts(at)) {
        if (state === "approval-requested") await page.chat.addToolApprovalResponse({ id: approval.id, approved });
      }
      await page.settle(at === -1 ? until(() => page.requests > before) : page.chat.sendMessage());
      assert.equal(page.requests, before + 1);
    },
  };
  const counting = (...request) => (page.requests++, fetch(...request));
  const settings = {
    id: "c1",
    transport: new DefaultChatTransport({ api, headers, fetch: counting }),
    sendAutomaticallyWhen: lastAssistantMessageIsCompleteWithApprovalResponses,
    onToolCall: () => assert.fail("the page is asked to run a tool"),
    ...options,
  };
  create(createElement(() => ((page.chat = useChat(settings)), null)));
  await until(() => page.chat);
  return page;
}

const reload = async (page, options) =>
  open(page.user, { messages: await validateUIMessages({ messages: await page.stored() }), ...options });

test("text and tool calls, also after a reload", async () => {
  const page = await open();
  await page.say("order A1");
  assert.deepEqual(page.shown(), ["One moment.", "tool-order output-available", "Done: A1 has left"]);
  assert.deepEqual([page.parts()[1].input, page.parts()[1].output], [{ id: "A1" }, "A1 has left"]);
  const next = await reload(page);
  assert.deepEqual(JSON.parse(JSON.stringify(page.parts())), next.parts());
  await next.say("Hi");
  assert.deepEqual(next.shown(), ["Answer 2 to Hi"]);
});

test("errors of a tool, of a turn and of the login", async () => {
  const page = await open();
  await page.say("order broken");
  assert.equal(page.parts()[1].errorText, "error: the tool failed");
  await page.say("fail");
  assert.match(page.chat.error.message, /^the agent could not answer/);
  await page.say("Hi");
  assert.match(page.shown()[0], /to .*Hi$/s);
  const stranger = await open("", { transport: new DefaultChatTransport({ api }) });
  await stranger.say("Hi");
  assert.match(stranger.chat.error.message, /Not signed in/);
});

test("the user approves, denies, and approves after a reload", async () => {
  const page = await open();
  await page.say("cancel yes1, order B, cancel yes2");
  await page.respond(true);
  assert.deepEqual(page.shown().slice(1), [
    ...["cancel", "order", "cancel"].map((name) => `tool-${name} output-available`),
    "Done: yes2 is cancelled",
  ]);
  await page.say("cancel no1");
  await page.respond(false);
  assert.equal(page.shown()[1], "tool-cancel output-denied");
  await page.say("cancel yes3");
  const next = await reload(page);
  await next.settle(next.chat.resumeStream());
  assert.deepEqual([next.chat.messages.length, next.shown()], [6, page.shown()]);
  await next.respond(true);
  assert.deepEqual(next.shown(), ["One moment.", "tool-cancel output-available", "Done: yes3 is cancelled"]);
});

test("the user talks on, and approves later", async () => {
  const page = await open();
  await page.say("cancel yes4");
  await page.say("Hi");
  await page.settle(page.chat.resumeStream());
  assert.equal(page.chat.messages.length, 4);
  await page.respond(true, 1);
  assert.equal(page.shown(1).at(-1), "Done: yes4 is cancelled");
  assert.equal(page.chat.messages.length, 4);
});

test("an approval of staff is a notice, also beside the user's own", async () => {
  const page = await open();
  await page.say("cancel yes5, refund yes6");
  assert.match(page.shown().join(), /waits for the approval of role:approver/);
  await page.respond(true);
  assert.match(page.shown().at(-1), /waits for the approval of role:approver/);
  await fetch(`${shop}/approve`, { method: "POST" });
  await page.settle(page.chat.sendMessage());
  assert.equal(page.shown().at(-1), "Done: yes6 is refunded");
  assert.ok(page.parts().every((part) => ["done", "output-available"].includes(part.state)));
});

test("the next message answers the agent's question", async () => {
  const page = await open();
  await page.say("wrap A1");
  assert.equal(page.shown().at(-1), "Which colour?");
  await page.say("red");
  assert.deepEqual(page.shown(), ["tool-wrap output-available", "Done: A1 is wrapped in red"]);
});

test("regenerate and edit", async () => {
  const page = await open();
  await page.say("one");
  await page.say("two");
  const first = page.chat.messages.at(-1).id;
  await page.settle(page.chat.regenerate());
  assert.notEqual(page.chat.messages.at(-1).id, first);
  assert.deepEqual(page.shown(), ["Answer 2 to two"]);
  await page.say("other", { messageId: page.chat.messages[0].id });
  assert.deepEqual(page.shown(), ["Answer 1 to other"]);
  assert.equal((await page.stored()).length, 2);
});

test("an attached file reaches the model, also when its answer is regenerated after a reload", async () => {
  const page = await open();
  const url = `data:text/plain;base64,${btoa("a lamp")}`;
  await page.say("Read", { files: [{ type: "file", mediaType: "text/plain", filename: "a.txt", url }] });
  assert.match(page.shown()[0], /a lamp/);
  const next = await reload(page);
  await next.settle(next.chat.regenerate());
  assert.match(next.shown()[0], /a lamp/);
});

test("a turn outlasts its page, and another page resumes it", async () => {
  const page = await open();
  page.chat.sendMessage({ text: "order held" });
  await until(() => page.chat.messages.length === 2 && page.parts().length === 2);
  await page.settle(page.chat.stop());
  const next = await reload(page, { resume: true });
  await until(() => next.chat.status === "streaming");
  await fetch(`${shop}/release`, { method: "POST" });
  await next.settle();
  assert.deepEqual(next.shown(), ["One moment.", "tool-order output-available", "Done: held has left"]);
  assert.equal(next.chat.messages.length, 2);
});

test("a message after `stop` ends the earlier turn", async () => {
  const page = await open();
  page.chat.sendMessage({ text: "stall" });
  await until(() => page.chat.status === "streaming");
  await page.settle(page.chat.stop());
  await page.say("Hi");
  assert.match(page.shown()[0], /Hi$/);
});
