apiVersion: aip/v3
kind: Plan
metadata: {name: pm}
agents:
  till: {use: "landlord:Till"}
  account: {use: "landlord:Account"}
  desk: {use: "landlord:Desk"}
