apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
agents:
  till: {use: "keyed_till:Till"}
  tills: {use: "keyed_till:Till", replicas: 4}
