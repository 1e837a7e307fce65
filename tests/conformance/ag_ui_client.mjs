// `@ag-ui/client` as a client of a gateway (scenarios.mjs). It fails a run whose events are malformed or out of order.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { WORDS, desk, effects, http, installed, readIn, run } from "./scenarios.mjs";

const { HttpAgent } = installed("@ag-ui/client");
const warnings = [];
console.warn = (text) => warnings.push(text); // The client strips unknown fields with a warning.

function thread(agent = "shop.support", person = "ada", more = {}) {
  return new HttpAgent({ url: `${desk.gateway}/ag-ui/${agent}`, headers: { Authorization: `Bearer ${desk[person]}` }, ...more });
}

// The events of a run.
async function go(agent, parameters = {}, onEvent = () => {}) {
  const events = [];
  await agent.runAgent(parameters, { onEvent: ({ event }) => (events.push(event), onEvent(event)) });
  return events;
}

function say(agent, content, ...more) {
  agent.addMessage({ id: randomUUID(), role: "user", content });
  return go(agent, ...more);
}

async function until(holds) {
  for (let attempts = 0; !(await holds()); attempts++) {
    assert.ok(attempts < 600, `timed out: ${holds}`);
    await sleep(100);
  }
}

const resume = (agent, payload, status = "resolved") =>
  go(agent, { resume: agent.pendingInterrupts.map(({ id }) => ({ interruptId: id, status, payload })) });
const last = (agent) => agent.messages.at(-1).content;
const roles = (agent) => agent.messages.map((one) => one.role).join(" ");
const conversation = (agent) => http("GET", `/v1/chat/conversations/${agent.threadId}`, "ada");
const turns = async (agent) => (await conversation(agent)).turn_count;
const picture = (value) => ({ type: "image", source: { type: "data", value, mimeType: "image/gif" } });
const GIF = "R0lGODlhAQABAIAAAAAAAP///yH5BAEAAAAALAAAAAABAAEAAAIBRAA7"; // One pixel.
const WITH_TOOL = "user assistant tool assistant";

await run({
  async text_tool_call_result_and_usage() {
    const agent = thread();
    const events = await say(agent, "order rug");
    assert.equal(roles(agent), WITH_TOOL);
    const [, asking, result] = agent.messages;
    assert.equal(asking.content, "One moment.");
    assert.deepEqual([asking.toolCalls[0].function.name, JSON.parse(asking.toolCalls[0].function.arguments)], ["order", { item: "rug" }]);
    assert.deepEqual([result.toolCallId, result.content], [asking.toolCalls[0].id, "order of rug is done"]);
    assert.deepEqual(events.at(-1).usage, [{ inputTokens: 24, outputTokens: 10, totalTokens: 34 }]);
    await say(agent, "order mat");
    assert.equal(roles(agent), `${WITH_TOOL} ${WITH_TOOL}`);
    assert.equal(await turns(agent), 2);
  },
  async history_is_not_doubled_and_an_edit_is_a_branch() {
    const agent = thread();
    await say(agent, "Hello");
    const first = last(agent);
    for (const text of ["left", "right"]) {
      agent.setMessages(agent.messages.slice(0, 2));
      await say(agent, text);
      assert.deepEqual(readIn(last(agent)), ["Hello", first, text]);
    }
    const said = agent.messages.map((one) => one.content);
    await say(agent, "on");
    assert.deepEqual(readIn(last(agent)), [...said, "on"]);
    assert.equal(await turns(agent), 3);
  },
  async last_step_is_regenerated_without_its_tool() {
    const agent = thread();
    await say(agent, "order fan");
    const answers = [last(agent)];
    for (const text of ["one", "two"]) {
      await say(agent, text);
      agent.setMessages(agent.messages.slice(0, 3));
      await go(agent);
      assert.equal(roles(agent), WITH_TOOL);
      assert.ok(readIn(last(agent)).includes("order of fan is done"));
      answers.push(last(agent));
    }
    assert.deepEqual([new Set(answers).size, await effects("order fan"), await turns(agent)], [3, 1, 1]);
  },
  async regeneration_leaves_one_approval() {
    const agent = thread();
    await say(agent, "refund kite");
    const again = thread("shop.support", "ada", { threadId: agent.threadId, initialMessages: agent.messages.slice(0, 1) });
    await go(again);
    const waiting = (await http("GET", "/v1/approvals", "admin")).filter((one) => JSON.stringify(one).includes("kite"));
    assert.deepEqual([waiting.length, again.pendingInterrupts.length], [1, 1]);
  },
  async abort_stops_the_turn() {
    const agent = thread();
    const running = say(agent, "ship crate").catch(() => {});
    await until(() => effects("ship crate"));
    agent.abortRun();
    await running;
    await until(async () => (await conversation(agent)).turns[0].state === "cancelled");
    await http("POST", "/go/crate");
    await say(agent, "Hello");
    assert.ok(readIn(last(agent)).includes("ship of crate is done"));
    assert.deepEqual([await effects("ship crate"), await turns(agent)], [1, 2]);
  },
  async context_and_parts() {
    const agent = thread();
    await say(agent, [{ type: "text", text: "Look" }, picture(GIF)], { context: [{ description: "Page", value: "Cart" }] });
    const [parts] = readIn(last(agent));
    assert.match(parts[0].text, /^Page: Cart\n\nLook/);
    assert.deepEqual(parts.flatMap((one) => one.image_url?.url ?? []), [`data:image/gif;base64,${GIF}`]);
  },
  async unreadable_picture_is_refused() {
    await assert.rejects(say(thread(), [picture("AAAA")]), { status: 400, message: /cannot read image/ });
  },
  async question_is_an_interrupt() {
    const agent = thread();
    await say(agent, "book room");
    const [asked] = agent.pendingInterrupts;
    assert.deepEqual([asked.reason, asked.message, asked.responseSchema.type], ["input_required", "For how many?", "integer"]);
    await resume(agent, 3);
    assert.equal(roles(agent), WITH_TOOL);
    assert.match(last(agent), /room is booked for 3$/);
  },
  async resume_is_safe_to_repeat() {
    const agent = thread();
    await say(agent, "renew club");
    const [asked] = agent.pendingInterrupts;
    assert.deepEqual([asked.reason, asked.toolCallId], ["tool_call", agent.messages[1].toolCalls[0].id]);
    const [twin, late] = [agent.clone(), agent.clone()];
    const [events] = await Promise.all([agent, twin].map((one) => resume(one, { approved: true })));
    assert.deepEqual([events[1].type, events[1].toolCallId], ["TOOL_CALL_RESULT", asked.toolCallId]);
    await resume(late, { approved: true });
    await go(agent, { resume: [{ interruptId: asked.id, status: "resolved", payload: { approved: true } }] });
    assert.equal(roles(agent), WITH_TOOL);
    for (const one of [twin, late]) assert.deepEqual(one.messages, agent.messages);
    assert.deepEqual([await effects("renew club"), await turns(agent)], [1, 1]);
  },
  async denial_reaches_the_model() {
    const agent = thread();
    await say(agent, "renew gym");
    await assert.rejects(resume(agent, "yes"), { status: 400 });
    await resume(agent, { approved: false, comment: "too dear" });
    assert.match(last(agent), /too dear/);
    assert.equal(await effects("renew gym"), 0);
  },
  async answer_is_no_approval() {
    const agent = thread();
    await say(agent, "refund rug");
    const [asked] = agent.pendingInterrupts;
    await assert.rejects(resume(agent, { approved: true }), { status: 403 });
    const stranger = thread("shop.support", "bob", { threadId: agent.threadId, initialMessages: agent.messages });
    await assert.rejects(go(stranger, { resume: [{ interruptId: asked.id, status: "cancelled" }] }), { status: 400 });
    await resume(agent);
    assert.deepEqual([agent.pendingInterrupts, await effects("refund rug")], [[asked], 0]);
    await http("POST", `/v1/approvals/${asked.metadata.aip.id}`, "admin", { approve: true });
    await resume(agent);
    assert.match(last(agent), /refund of rug is done$/);
  },
  async abandoned_approval_cancels_the_turn() {
    const agent = thread();
    await say(agent, "refund mat");
    assert.equal((await resume(agent, undefined, "cancelled")).at(-1).outcome.type, "cancelled");
    assert.equal((await say(agent, "Hello")).at(-1).outcome.type, "success");
    assert.equal(await effects("refund mat"), 0);
  },
  async errors_before_and_in_a_run() {
    await assert.rejects(say(thread("shop.staff"), "Hi"), { status: 404 });
    for (const [agent, text, code] of [["broke.support", "Hi", "refused.budget"], ["shop.support", "break pot", "model.rejected"]]) {
      const end = (await say(thread(agent), text)).at(-1);
      assert.deepEqual([end.type, end.code], ["RUN_ERROR", code]);
    }
  },
  async kill_order_in_a_run() {
    const kill = async ({ type }) => {
      if (type === "TEXT_MESSAGE_START") await http("POST", "/v1/kill", "admin", { target: "shop.doomed-too" });
    };
    assert.equal((await say(thread("shop.doomed-too"), "count doom", {}, kill)).at(-1).code, "refused.killed");
  },
  async killed_gateway_gives_each_word_once() {
    const agent = thread();
    const kill = async ({ delta }) => {
      if (delta?.includes("w20")) await http("POST", "/kill");
    };
    await say(agent, "count goats", {}, kill).catch(() => {});
    assert.ok(last(agent).startsWith("w1 ") && !last(agent).includes("w21"));
    await http("POST", "/go/goats");
    for (let attempts = 0; attempts < 200; attempts++) {
      if ((await go(agent).catch(() => [])).at(-1)?.type === "RUN_FINISHED") break;
      await sleep(1000);
    }
    assert.deepEqual([roles(agent), last(agent).trim().split(" "), await turns(agent)], ["user assistant", WORDS, 1]);
  },
  async no_warning_of_the_client() {
    assert.deepEqual(warnings, []);
  },
});
