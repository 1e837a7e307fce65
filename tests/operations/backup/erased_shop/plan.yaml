apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
agents:
  order: {use: "erased_shop:Order"}
  profile: {use: "erased_shop:Profile"}
  notes: {use: "erased_shop:Notes"}
  till: {use: "erased_shop:Till"}
  account: {use: "erased_shop:Account"}
  desk: {use: "erased_shop:Desk"}
