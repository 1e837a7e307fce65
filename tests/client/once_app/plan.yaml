apiVersion: aip/v2
kind: Plan
metadata: {name: pm}
agents:
  till: {use: "landlord:Till"}
  account: {use: "landlord:Account"}
  desk: {use: "landlord:Desk"}
