apiVersion: aip/v1
kind: Plan
metadata: {name: shop}
untrusted: allow
models:
  writer: {base_url: "http://127.0.0.1:28461/v1", model: small-1, serves: [gpt-4o]}
tools:
  post:
    command: [python, shop_post.py]
    allow: [frank, track]
    effects: [frank]
    env: {SHOP_LEDGER: "secret:SHOP_LEDGER"}
agents:
  orders: {use: "shop_agents:Orders"}
  bank: {use: "shop_agents:Bank"}
  clerk: {use: "shop_agents:Clerk"}
  cart: {use: "shop_agents:Cart"}
  tally: {use: "shop_agents:Tally"}
  branch: {use: "shop_agents:Branch"}
  drawer: {use: "shop_agents:Drawer"}
  llm: {use: "aip.models:LLMAgent", config: {model: writer, tools: [bank]}}
  cashier: {use: "shop_adapted:cashier"}
  shopper: {use: "shop_adapted:shopper"}
  graph: {use: "shop_adapted:graph"}
