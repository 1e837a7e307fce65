// Runs scenarios with a client for Node, and prints a JSON line for each.
//
//     node CLIENT.mjs FOLDER_WITH_NODE_MODULES '{"gateway": URL, "shop": URL, "ada": KEY, "bob": KEY, "admin": KEY}'
//
// scripts/src/conformance/desk.py says what the agents answer.

import assert from "node:assert/strict";
import { createRequire } from "node:module";

export const installed = createRequire(`${process.argv[2]}/`);
export const desk = JSON.parse(process.argv[3]);
export const WORDS = Array.from({ length: 40 }, (_, index) => `w${index + 1}`);

// A request to the gateway as a person, else to the shop.
export async function http(method, path, person, body) {
  const headers = person ? { Authorization: `Bearer ${desk[person]}` } : {};
  const answer = await fetch((person ? desk.gateway : desk.shop) + path, { method, headers, body: JSON.stringify(body) });
  assert.ok(answer.ok, `${path}: ${answer.status}`);
  return answer.json();
}

export const effects = async (effect) => (await http("GET", "/effects")).filter((one) => one === effect).length;

// The messages that the model has read for an answer.
export const readIn = (answer) => JSON.parse(answer.slice(answer.indexOf("[")));

export async function run(scenarios) {
  for (const [scenario, work] of Object.entries(scenarios)) {
    const problem = await work().then(() => "", String);
    console.log(JSON.stringify({ scenario, problem }));
  }
}
