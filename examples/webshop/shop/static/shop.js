// The shop's page. Its chat uses the routes that `aip.routes` serves under /aip, with the shop's own token.
//
// A browser has six connections to a site for all its tabs. So the page streams only the turn that is at work, and while
// turns wait for staff, it reads the conversation again every few seconds.
const CHAT = "/aip/v1/chat", AGENT = "webshop.support", AGAIN_MS = 2000, PAGE = 20, NEW = "new";
const ENDED = ["done", "failed", "refused", "cancelled", "expired"];
const byId = (id) => document.getElementById(id);
const element = (tag, properties, ...children) => {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
};
const isOpen = ({ state }) => !ENDED.includes(state);
const isAtWork = ({ state, notice }) => ["accepted", "working"].includes(state) && !notice;
const chosen = () => (location.hash === `#${NEW}` ? "" : location.hash.slice(1)); // The address names the conversation.

let conversations = [], listed = PAGE, shown = { messages: [], turns: [] }, last = PAGE;
let loading = Promise.resolve(), timer, isAway = false;
let draft = {}; // The last message that was not confirmed, with its idempotency key.
let stream = null; // The turn that the page follows, with its text so far.

async function request(method, path, body, headers = {}, signal = null) {
  const isJson = body && !(body instanceof FormData);
  if (localStorage.token) headers.authorization = `Bearer ${localStorage.token}`;
  if (isJson) headers["content-type"] = "application/json";
  const response = await fetch(path, { method, headers, signal, body: isJson ? JSON.stringify(body) : body });
  if (response.ok) return response;
  if (response.status === 401 && localStorage.token) signOut();
  const { detail } = await response.json().catch(() => ({}));
  const words = response.status < 500 && typeof detail === "string" ? detail : "Support is away for a moment.";
  throw new Error(words, { cause: response.status });
}

const json = async (...what) => (await request(...what)).json();

// EventSource cannot send a token, so the page reads the Server-Sent Events itself. Each has one line of JSON.
async function* events(path, signal) {
  const reader = (await request("GET", path, null, {}, signal)).body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = "", part; !(part = await reader.read()).done; ) {
    const lines = (rest + part.value).split("\n");
    rest = lines.pop();
    for (const line of lines) if (line.startsWith("data:")) yield JSON.parse(line.slice(5));
  }
}

async function follow(conversation, turn) {
  const own = (stream = { turn, text: "", reading: new AbortController() });
  let hasEnded = false;
  try {
    for await (const event of events(`${CHAT}/conversations/${conversation}/turns/${turn}/events`, own.reading.signal)) {
      if (event.type === "text") own.text += event.text;
      else if (event.type === "reset") own.text = "";
      else if (event.type === "tool_result") load();
      hasEnded = event.type === "end";
      draw();
    }
  } catch {
    // The next load follows the turn again, or shows why it cannot.
  }
  own.isClosed = true;
  if (hasEnded) load();
}

function answer({ turn, text, interrupts, notice, ...message }, before) {
  const { events, error, prompt } = shown.turns.find((other) => other.turn === turn);
  const said = (isAtWork(message) && stream?.turn === turn && stream.text) || text;
  const waits = interrupts.map((wait) => `Our staff will look at this ${wait.capability}.`);
  const lines = [said, ...waits, notice].filter(Boolean);
  // The model may take long to answer, but the customer need not wait to learn that she is paid.
  const refunds = events.filter(({ name, result }) => name === "refund" && result?.startsWith("refunded"));
  if (isOpen(message) && !lines.length) lines.push(...refunds.map(({ result }) => `We have ${result}.`), "…");
  if (prompt && before?.turn !== turn) lines.unshift(`About “${prompt}”:`); // A late answer follows newer messages.
  // A turn that may have acted has a notice, and is not offered again.
  if (isOpen(message) || message.state === "done" || notice) return [lines.join("\n")];
  lines.push(error ? `Sorry, ${error.message}. ` : "This was stopped. ");
  return [lines.join("\n"), element("button", { value: prompt }, "Ask again")];
}

// A list that has not changed keeps its nodes, and so the focus and the selection.
function fill(id, items) {
  const list = byId(id);
  for (const [at, item] of items.entries()) {
    if (!list.children[at]) list.append(item);
    else if (!list.children[at].isEqualNode(item)) list.children[at].replaceWith(item);
  }
  while (list.children.length > items.length) list.lastChild.remove();
}

function draw() {
  fill("conversations", conversations.map((row) => element("li", {},
    element("a", { href: `#${row.conversation}`, ariaCurrent: String(row.conversation === chosen()) }, row.title),
    isOpen(row) ? " (waits)" : "")));
  fill("messages", shown.messages.map((message, at) =>
    element("li", { className: message.role }, ...(message.role === "user" ? [message.text] : answer(message, shown.messages[at - 1])))));
  byId("older").hidden = conversations.length < listed;
  byId("earlier").hidden = !(shown.turn_count > shown.turns.length);
}

async function read() {
  const account = await json("GET", "/account");
  [byId("login").hidden, byId("shop").hidden, byId("console").hidden] = [true, false, !account.is_staff];
  byId("name").textContent = account.name;
  fill("orders", (account.orders.length ? account.orders : ["None yet."]).map((order) => element("li", {}, order)));
  conversations = await json("GET", `${CHAT}/conversations?limit=${listed}`);
  if (!location.hash) history.replaceState(null, "", `#${conversations[0]?.conversation ?? NEW}`);
  const conversation = chosen();
  shown = conversation ? await json("GET", `${CHAT}/conversations/${conversation}?last=${last}`) : { messages: [], turns: [] };
  const turn = document.hidden ? null : (shown.turns.find(({ state }) => state === "working") ?? shown.turns.find(isAtWork));
  if (stream?.turn !== turn?.turn || stream?.isClosed) {
    stream?.reading.abort();
    stream = null;
    if (turn) follow(conversation, turn.turn);
  }
  draw();
}

// Loads run one after the other, so that an older answer never replaces a newer one.
const load = () => (loading = loading.then(read).then(() => {
  if (isAway) byId("problem").textContent = "";
  isAway = false;
}, (error) => {
  isAway = true;
  if (error.cause === 404 && chosen()) location.replace("#"); // The conversation is deleted, or is another customer's.
  else show(error);
}).then(() => {
  clearTimeout(timer);
  if (!document.hidden && (isAway || [...conversations, ...shown.turns].some(isOpen))) timer = setTimeout(load, AGAIN_MS);
}));

async function send(text) {
  // A message that is sent again after an error keeps its key, so it starts only one turn.
  if (draft.text !== text) draft = { text, key: crypto.getRandomValues(new Uint32Array(4)).join("-") };
  const body = { text, agent: AGENT, conversation: chosen() };
  const { conversation } = await json("POST", `${CHAT}/turns`, body, { "idempotency-key": draft.key });
  history.replaceState(null, "", `#${conversation}`);
  draft = {};
}

function show(error) {
  byId("problem").textContent = error instanceof TypeError ? "The shop cannot be reached." : error.message;
}

function signOut() {
  localStorage.clear(); // The console keeps its key there too.
  location.reload();
}

const action = (perform) => (event) => {
  event.preventDefault();
  byId("problem").textContent = "";
  perform(event.target).catch(show);
};

byId("login").onsubmit = action(async (form) => {
  localStorage.token = (await json("POST", "/login", new FormData(form))).access_token;
  await load();
});
byId("chat").onsubmit = action(async (form) => {
  await send(form.text.value);
  form.reset();
  await load();
});
// The second click of a double click is ignored.
byId("messages").onclick = (event) => event.detail < 2 && event.target.tagName === "BUTTON" && askAgain(event);
const askAgain = action(async (target) => {
  target.disabled = true;
  await send(target.value).finally(load);
});
byId("older").onclick = () => ((listed *= 2), load());
byId("earlier").onclick = () => ((last *= 2), load());
onhashchange = document.onvisibilitychange = () => localStorage.token && load();
byId("console").onclick = action(async () => location.assign(await json("POST", "/console-link")));
byId("logout").onclick = action(() => request("POST", "/logout").finally(signOut)); // This ends the console's key too.
byId("delete").onclick = action(async () => {
  if (confirm("Delete your account and all your chats?")) await request("DELETE", "/account").then(signOut);
});
if (localStorage.token) load();
else byId("login").hidden = false;
