// The shop's page. Its chat uses the routes that `aip.routes` serves under /aip, with the shop's own token.
const CHAT = "/aip/v1/chat", AGENT = "webshop.support", AGAIN_MS = 2000;
const ENDED = ["done", "failed", "refused", "cancelled", "expired"];
const byId = (id) => document.getElementById(id);
const item = (textContent, className = "") => Object.assign(document.createElement("li"), { textContent, className });

let conversation = "", messages = [], loading = Promise.resolve();
let draft = {}; // The last message that was not confirmed, with its idempotency key.
const streamed = new Map(); // The text so far of each turn that the page follows.

async function request(method, path, body, headers = {}) {
  const isJson = body && !(body instanceof FormData);
  if (localStorage.token) headers.authorization = `Bearer ${localStorage.token}`;
  if (isJson) headers["content-type"] = "application/json";
  const response = await fetch(path, { method, headers, body: isJson ? JSON.stringify(body) : body });
  if (response.ok) return response;
  if (response.status === 401 && localStorage.token) signOut();
  const { detail } = await response.json().catch(() => ({}));
  throw new Error(response.status < 500 && typeof detail === "string" ? detail : "Support is away for a moment.");
}

const json = async (...what) => (await request(...what)).json();

// EventSource cannot send a token, so the page reads the Server-Sent Events itself. Each has one line of JSON.
async function* events(path) {
  const reader = (await request("GET", path)).body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = "", part; !(part = await reader.read()).done; ) {
    const lines = (rest + part.value).split("\n");
    rest = lines.pop();
    for (const line of lines) if (line.startsWith("data:")) yield JSON.parse(line.slice(5));
  }
}

// With `wait`, the stream stays open while staff decide, so their answer appears by itself.
async function follow(turn) {
  streamed.set(turn, "");
  try {
    for await (const event of events(`${CHAT}/conversations/${conversation}/turns/${turn}/events?wait=true`)) {
      if (event.type === "text") streamed.set(turn, streamed.get(turn) + event.text);
      else if (event.type === "reset") streamed.set(turn, "");
      else if (event.type !== "tool_call") await load();
      draw();
      if (event.type === "end") return;
    }
  } catch {
    // The next load follows the turn again, or shows why it cannot.
  }
  streamed.delete(turn);
  setTimeout(load, AGAIN_MS);
}

function draw() {
  byId("messages").replaceChildren(...messages.map(({ role, text, turn, state, interrupts, notice }) => {
    if (role === "user") return item(text, role);
    const waits = interrupts.map((wait) => `Our staff will look at this ${wait.capability}.`);
    const hasEnded = ENDED.includes(state);
    const lines = [(!hasEnded && streamed.get(turn)) || text, ...waits, notice].filter(Boolean);
    return item(lines.join("\n") || (hasEnded ? "Support could not answer this." : "…"), role);
  }));
}

// Loads run one after the other, so that an older answer never replaces a newer one.
const load = () => (loading = loading.then(async () => {
  const account = await json("GET", "/account");
  [byId("login").hidden, byId("shop").hidden, byId("console").hidden] = [true, false, !account.is_staff];
  byId("name").textContent = account.name;
  byId("orders").replaceChildren(...(account.orders.length ? account.orders : ["None yet."]).map((order) => item(order)));
  conversation ||= (await json("GET", `${CHAT}/conversations?limit=1`))[0]?.conversation ?? "";
  if (conversation) ({ messages } = await json("GET", `${CHAT}/conversations/${conversation}`));
  for (const { turn, state } of messages) if (!ENDED.includes(state) && !streamed.has(turn)) follow(turn);
  byId("problem").textContent = "";
  draw();
}).catch((error) => {
  show(error);
  setTimeout(load, AGAIN_MS);
}));

function show(error) {
  byId("problem").textContent = error instanceof TypeError ? "The shop cannot be reached." : error.message;
}

function signOut() {
  localStorage.clear(); // The console keeps its key there too.
  location.reload();
}

const action = (perform) => (event) => {
  event.preventDefault();
  perform(event.target).catch(show);
};

byId("login").onsubmit = action(async (form) => {
  localStorage.token = (await json("POST", "/login", new FormData(form))).access_token;
  await load();
});
byId("chat").onsubmit = action(async (form) => {
  const text = form.text.value;
  // A message that is sent again after an error keeps its key, so it starts only one turn.
  if (draft.text !== text) draft = { text, key: crypto.getRandomValues(new Uint32Array(4)).join("-") };
  const body = { text, agent: AGENT, conversation };
  ({ conversation } = await json("POST", `${CHAT}/turns`, body, { "idempotency-key": draft.key }));
  draft = {};
  form.reset();
  await load();
});
byId("console").onclick = action(async () => location.assign(await json("POST", "/console-link")));
byId("logout").onclick = action(() => request("POST", "/logout").finally(signOut)); // This ends the console's key too.
byId("delete").onclick = action(async () => {
  if (confirm("Delete your account and all your chats?")) await request("DELETE", "/account").then(signOut);
});
if (localStorage.token) load();
else byId("login").hidden = false;
