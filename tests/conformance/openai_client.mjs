// OpenAI's SDK for Node as a client of a gateway (scenarios.mjs).

import assert from "node:assert/strict";
import { desk, effects, http, installed, readIn, run } from "./scenarios.mjs";

const { OpenAI } = installed("openai");
const model = "shop.support";
const client = (options) => new OpenAI({ baseURL: `${desk.gateway}/openai/v1`, apiKey: desk.bob, ...options });
const chat = (...texts) => texts.map((content, index) => ({ role: index % 2 ? "assistant" : "user", content }));
const create = (texts, more, options) => client(options).chat.completions.create({ model, messages: chat(...texts), ...more });
const say = async (...texts) => (await create(texts)).choices[0].message.content;

await run({
  async models_are_the_offered_agents() {
    const names = (await client().models.list()).data.map((one) => one.id);
    assert.deepEqual([names.includes(model), names.includes("shop.staff")], [true, false]);
  },
  async streamed_answer_with_usage() {
    const stream = client().chat.completions.stream({ model, messages: chat("order hat"), stream_options: { include_usage: true } });
    const answer = await stream.finalChatCompletion();
    assert.match(answer.choices[0].message.content, /^One moment\.\n\nAnswer \d+: order of hat is done$/);
    assert.deepEqual(answer.usage, { prompt_tokens: 24, completion_tokens: 10, total_tokens: 34 });
  },
  async history_is_not_doubled_and_an_edit_is_a_branch() {
    const first = await say("Hello");
    for (const text of ["left", "right"]) assert.deepEqual(readIn(await say("Hello", first, text)), ["Hello", first, text]);
  },
  async retry_repeats_no_effect() {
    let attempts = 0;
    const releasing = async (...request) => {
      if (attempts++ && (await effects("order sofa"))) await http("POST", "/go/sofa");
      return fetch(...request);
    };
    const answer = await create(["stall sofa"], {}, { timeout: 1500, maxRetries: 20, fetch: releasing });
    assert.match(answer.choices[0].message.content, /order of sofa is done$/);
    assert.equal(await effects("order sofa"), 1);
  },
  async next_turn_has_the_outcome_of_an_approval() {
    const waits = await say("refund hat");
    await http("POST", `/v1/approvals/${/aip approve ([^`]+)`/.exec(waits)[1]}`, "admin", { approve: true });
    assert.match(await say("refund hat", waits, "and now?"), /^Answer \d+: refund of hat is done/);
  },
  async errors_have_their_classes() {
    const is = (kind, code) => (error) => error instanceof kind && error.code === code;
    await assert.rejects(create(["Hi"], { model: "gpt-6-sol" }), is(OpenAI.NotFoundError, "model_not_found"));
    await assert.rejects(create(["Hi"], { model: "broke.support" }), is(OpenAI.RateLimitError, "insufficient_quota"));
    await assert.rejects(create(["Hi"], {}, { apiKey: "none" }), is(OpenAI.AuthenticationError, "invalid_api_key"));
  },
  async error_in_a_stream() {
    let text = "";
    const read = async () => {
      for await (const chunk of await create(["break jar"], { stream: true })) text += chunk.choices[0].delta.content;
    };
    await assert.rejects(read, { code: "model.rejected" });
    assert.equal(text, "One moment.");
  },
});
