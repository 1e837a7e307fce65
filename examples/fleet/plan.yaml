apiVersion: aip/v3
kind: Plan
metadata: {name: fleet}
inputs:
  cities: {type: array, default: [bern, bonn, cork, graz, kiel, linz, lyon, oslo, riga, rome]}
  trucks: {type: integer, minimum: 1, default: 1000, description: The trucks of each city.}
agents:
  depot: {use: "agents:Depot", replicas: 10}
  truck: {use: "agents:Truck"}
tasks:
  dispatch:
    for_each: "${{ inputs.cities }}"
    agent: depot
    capability: dispatch
    with: {city: "${{ item }}", trucks: "${{ inputs.trucks }}"}
  total:
    agent: depot
    capability: add_up
    with: {trips: "${{ tasks.dispatch.outputs }}"}
outputs:
  trips: "${{ tasks.total.output }}"
