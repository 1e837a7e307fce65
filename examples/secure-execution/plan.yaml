# Run somebody's Python: three look at it, a person decides where they do not agree, a cage holds it.
#
#   aip submit examples/secure-execution/plan.yaml -i code="$(cat examples/secure-execution/snippets/primes.py)"
apiVersion: aip/v3
kind: Plan
metadata:
  name: secure-execution
  labels: {trust: none}
inputs:
  code: {type: string, minLength: 1, maxLength: 100000, description: The program. Standard library only.}
defaults:
  timeout: 1m
limits:
  deadline: 2h
  budget: {tool_calls: 2} # one run, and one more where its process was lost
  on_exceeded: fail
agents:
  # They parse what a stranger wrote, and parsers have been broken by what they read: each in a sandbox.
  imports: {use: "agents:Reviewer", isolation: container, config: {evidence: imports}}
  calls: {use: "agents:Reviewer", isolation: container, config: {evidence: calls}}
  size: {use: "agents:Reviewer", isolation: container, config: {evidence: size}}
  runner:
    use: agents:Runner
    isolation: process # the cage's own process: no other agent shares one with it
    config: {wall_s: 10, cpu_s: 5, memory_bytes: 268435456, processes_max: 4, output_bytes_max: 65536}
tasks:
  judge:
    capability: code.review
    with: {code: "${{ inputs.code }}"}
    assign: {mode: vote, voters: [imports, calls, size], quorum: 3}
  # Not asked where all agree: three who would run it need nobody, and three who would not are not overruled.
  approve:
    if: "${{ size(tasks.judge.output.counts) > 1 }}"
    gate:
      question: "The reviewers do not agree (${{ tasks.judge.output.counts }}). Run it all the same?"
      expires: 1h
      default: deny
  run:
    needs: [judge, approve]
    when: none_failed
    if: "${{ tasks.approve.status == 'succeeded' || tasks.judge.output.decision == 'run' }}"
    agent: runner
    capability: code.run
    labels: {effect: untrusted-code}
    retry: {attempts: 2, on: [agent_lost]} # what a snippet did is its result; it is not done again for that
    with: {code: "${{ inputs.code }}"}
outputs:
  decision: "${{ tasks.judge.output.decision }}"
  votes: "${{ tasks.judge.output.votes }}"
  result: "${{ tasks.run.output }}"
