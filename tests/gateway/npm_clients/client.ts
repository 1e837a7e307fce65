// Uses the types that openapi-typescript has generated from /aip/openapi.json, under TypeScript's `strict`.
import createClient from "openapi-fetch";
import type { components, paths } from "./aip.js";

declare const process: { argv: string[] };

const aip = createClient<paths>({ baseUrl: `${process.argv[2]}/aip`, headers: { Authorization: "Bearer login-ts" } });
const { data: turn, error } = await aip.POST("/v1/chat/turns", { body: { agent: "shop.support", text: "Hi" } });
if (!turn) throw new Error(error.detail);

const params = { path: { conversation: turn.conversation, turn: turn.turn } };
const stream = await aip.GET("/v1/chat/conversations/{conversation}/turns/{turn}/events", { params, parseAs: "text" });
const event: components["schemas"]["TurnEvent"] = JSON.parse(stream.data!.match(/^data: (.*)/m)![1]);
await aip.POST("/v1/chat/conversations/{conversation}/turns/{turn}/rating", { params, body: { rating: "good" } });
const { data: view } = await aip.GET("/v1/chat/conversations/{conversation}", { params });
console.log(event.type, view!.messages[1].text.trim(), view!.turns[0].rating, view!.turns[0].error?.code ?? "");

export function mistakes() {
  // @ts-expect-error: A turn has no such field.
  turn!.title;
  // @ts-expect-error: There is no such rating.
  aip.POST("/v1/chat/conversations/{conversation}/turns/{turn}/rating", { params, body: { rating: "fine" } });
}
