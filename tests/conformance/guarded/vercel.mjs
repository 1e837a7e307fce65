// A program on Vercel's AI SDK with one tool. It knows nothing of AIP.
import { anthropic } from "@ai-sdk/anthropic";
import { openai } from "@ai-sdk/openai";
import { generateText, stepCountIs, streamText, tool } from "ai";
import { z } from "zod";

const [vendor, name] = process.argv.slice(2);
const order = tool({
  description: "Look up an order.",
  inputSchema: z.object({ number: z.string() }),
  execute: async ({ number }) => `${number} has left the depot`,
});
for (const ask of [generateText, streamText]) {
  const model = { anthropic, openai }[vendor](name);
  const result = await ask({ model, tools: { order }, stopWhen: stepCountIs(20), prompt: "Where is A17?" });
  console.log("answer:", await result.text);
}
