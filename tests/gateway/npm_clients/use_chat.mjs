// Runs the real hook `useChat` against the shop of signed_in_shop.py, whose URL is the first argument.
// The second is the path of the guide, whose set-up the pages use, and the third the number of generated orders of events.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { useChat } from "@ai-sdk/react";
import { DefaultChatTransport, lastAssistantMessageIsCompleteWithApprovalResponses, validateUIMessages } from "ai";
import { createElement } from "react";
import { create } from "react-test-renderer";

const [shop, guide, seeds] = process.argv.slice(2);
const [sendsEachResponse] = readFileSync(guide, "utf8").match(/^function sendsEachResponse\(.*?^}$/ms);
const guidesRule = new Function(`return ${sendsEachResponse}`)();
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
    headers,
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
  assert.equal(page.shown().at(-1), "tool-cancel output-available");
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

/** Plays one order of events with two tabs of a user, and then compares both with what was decided first. */
async function play(seed) {
  let state = seed * 7919 + 1;
  const below = (count) => (state = (state * 48271) % 2147483647) % count;
  const pick = (items) => items[below(items.length)];
  const [user, story, orders, decided] = [crypto.randomUUID(), [], [], new Map()];
  // Odd seeds have the package's own rule, which sends only the responses in the last message.
  const options = () => ({ resume: true, ...(seed % 2 ? {} : { sendAutomaticallyWhen: guidesRule() }) });
  const tabs = [await open(user, options()), await open(user, options())];
  const partsOf = (page) => page.chat.messages.filter(({ role }) => role === "assistant").flatMap(({ parts }) => parts);
  const post = (path, body) => fetch(`${shop}${path}`, { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(body) });
  const turns = async () => (await (await fetch(`${shop}/aip/v1/chat/conversations/c1`, { headers: tabs[0].headers })).json()).turns ?? [];
  const rest = () => until(async () => (await turns()).every(({ state }) => !["accepted", "working"].includes(state)));
  const clicked = new Map(); // The responses that each tab has not sent yet.

  async function idle(page) {
    for (let requests = -1; requests !== page.requests; await page.settle()) {
      requests = page.requests;
      assert.ok(requests < 100, "the page sends requests without end");
    }
    assert.ok(!page.chat.error || /^the agent could not/.test(page.chat.error.message), page.chat.error);
  }
  function sent(page) {
    for (const [order, approved] of clicked.get(page) ?? []) if (!decided.has(order)) decided.set(order, approved);
    clicked.delete(page);
  }
  async function click(page) {
    const part = pick(partsOf(page).filter(({ state }) => state === "approval-requested"));
    if (!part) return;
    const approved = below(3) > 0;
    story.push(`${part.input.id} ${approved}`);
    clicked.set(page, [...(clicked.get(page) ?? []), [part.input.id, approved]]);
    await page.chat.addToolApprovalResponse({ id: part.approval.id, approved });
  }
  async function staff() {
    const order = pick(orders.filter((id) => id.includes("refund") && !decided.has(id)));
    if (!order) return;
    decided.set(order, below(3) > 0);
    story.push(`${order} ${decided.get(order)}`);
    assert.ok((await post("/decide", { order, approve: decided.get(order) })).ok);
  }
  const events = {
    async ask(page) {
      if (orders.length > 6) return;
      const calls = Array.from({ length: 1 + below(2) }, () => pick(["cancel", "cancel", "refund"]));
      const isDoomed = calls.length === 1 && below(4) === 0;
      const ids = calls.map((name, at) => `${name}-${seed}-${orders.length + at}${isDoomed ? "-doomed" : "-x"}`);
      orders.push(...ids);
      story.push(ids.join());
      await page.say(calls.map((name, at) => `${name} ${ids[at]}`).join(", "));
    },
    talk: (page) => page.say(`Hi ${story.length}`),
    click,
    staff,
    async clickWhileStreaming(page) {
      await post("/hold");
      const earlier = page.requests;
      const answered = page.chat.sendMessage({ text: "order held" });
      await until(() => page.requests > earlier && page.chat.status === "streaming");
      sent(page);
      await click(page);
      const { requests } = page;
      await post("/release");
      await answered;
      await idle(page);
      if (page.requests === requests) await page.chat.sendMessage();
    },
    poll: (page) => page.chat.messages.at(-1)?.role === "assistant" && page.chat.sendMessage(),
    async reload(page) {
      // A turn may go on, and end, between the two requests of a page that loads.
      if (below(2)) await staff();
      const messages = await page.stored();
      if (below(2)) await staff().then(rest);
      if (messages.length) await validateUIMessages({ messages });
      const next = await open(user, { messages, ...options() });
      await next.settle(next.chat.resumeStream());
      tabs[tabs.indexOf(page)] = next;
      await rest();
      check(next);
    },
  };
  function check(page) {
    const parts = partsOf(page);
    const text = parts.map((part) => part.text ?? "").join("\n");
    for (const id of orders.filter((id) => parts.some(({ input }) => input?.id === id))) {
      const states = parts.filter(({ input }) => input?.id === id).map(({ state }) => state);
      const [wanted, wrong] = decided.get(id) ? ["output-available", "output-denied"] : ["output-denied", "output-available"];
      assert.ok(!states.includes(wrong) && states.includes(wanted) === decided.has(id), `${id} is shown as ${states}`);
      if (!decided.has(id) && id.startsWith("cancel")) assert.match(states.join(), /approval-re/, `${id} cannot be decided`);
      if (id.endsWith("doomed")) assert.equal(text.split(`}: ${id} is `).length - 1, decided.get(id) ? 1 : 0, text);
    }
    return parts;
  }

  try {
    for (let step = 0; step < 12; step++) {
      const [page, name] = [tabs[below(4) ? 0 : 1], step < 2 ? "ask" : pick(["ask", "click", "click", ...Object.keys(events)])];
      story.push(`\n${tabs.indexOf(page)} ${name}`);
      const { requests } = page;
      await events[name](page);
      await idle(page);
      if (page.requests > requests) sent(page);
      if (seed % 2 === 0) assert.ok(!clicked.has(page), "a response was not sent");
      await rest();
    }
    // The first round sends the remaining responses, and the second shows each tab those of the other.
    for (const page of [...tabs, ...tabs]) {
      await page.say("Bye");
      await idle(page);
      sent(page);
      await rest();
    }
    for (const page of tabs) {
      const parts = check(page);
      await validateUIMessages({ messages: page.chat.messages });
      const held = new Set(page.chat.messages.map(({ id }) => id));
      for (const { turn, text } of (await turns()).filter(({ turn }) => held.has(turn))) {
        const pieces = parts.filter(({ providerMetadata: { aip } = {} }) => aip?.turn === turn && !aip.notice);
        assert.equal(pieces.map((piece) => piece.text).join(""), text, "a text is lost or repeated");
      }
    }
    const paid = await (await post("/paid")).json();
    assert.deepEqual(paid.filter((id) => orders.includes(id)).sort(), orders.filter((id) => decided.get(id)).sort());
  } catch (error) {
    console.log(`seed ${seed}:`, ...story);
    throw error;
  } finally {
    await post("/release");
  }
}

for (let seed = 0; seed < Number(seeds); seed++) test(`pages catch up with the events of seed ${seed}`, () => play(seed));
