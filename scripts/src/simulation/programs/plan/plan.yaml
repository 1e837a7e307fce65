# The settings of each attempt's platform. The agents under test are passed beside this plan.
apiVersion: aip/v3
kind: Plan
metadata: {name: programs}
untrusted: allow # Otherwise an act after an event or a tool's result would need an approval.
agents:
  bank: {use: "simulation.programs.broker:Bank"}
tasks: # With a task this is no service, so addresses keep their versions.
  pay: {agent: bank, capability: pay}
