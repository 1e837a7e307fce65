apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
agents:
  clerk: {use: "payouts:Clerk"}
