apiVersion: aip/v2
kind: Plan
metadata: {name: shop}
agents:
  clerk: {use: "payouts:Clerk"}
