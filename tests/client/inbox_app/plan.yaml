apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
agents:
  till: {use: "inbox_shop:Till"}
rules:
  - {capability: refund, total: {of: args.usd, by: project, per: day}, when: total > 5, then: approval}
