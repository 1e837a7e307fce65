# May this Python environment ship?
#
#   aip submit examples/release-gate/plan.yaml                              the environment it runs in
#   aip submit examples/release-gate/plan.yaml -i environment=path/to/venv -i baseline=earlier/report.json
#
# It remembers each verdict, and compares with the last one of the same environment: `aip memory history release-gate`.
# Nothing that is audited is imported or run. The report is written before the gate opens: a held release has its report.
apiVersion: aip/v3
kind: Plan
metadata:
  name: release-gate
  description: Is this Python environment fit to ship? Audits its packages, and asks before one with findings may pass.
  labels: {purpose: release}
inputs:
  environment:
    type: string
    format: path
    required: false
    description: The folder of a virtual environment. Without it, the one that the platform runs in.
  baseline: {type: string, format: path, required: false, description: "The report.json to compare with. Without it, the last one of this environment."}
  output: {type: string, format: path, default: release-gate-report, description: The folder for the report.}
  marker: {type: string, format: path, required: false, description: A file that every finished scan adds a line to.}
defaults:
  timeout: 5m
  retry: {attempts: 3, backoff: {initial: 200ms, factor: 2, max: 5s, jitter: 0.2}, on: [transient, timeout, agent_lost]}
limits:
  deadline: 1h
  concurrency: 8  # Two scanners at work with a slice at hand for each, and a place for every analysis beside them.
together: true  # They hand each other paths: on a cluster all of them live on one node, with one disk.
agents:
  surveyor: {use: "agents:Surveyor"}
  scanner:
    use: agents:Scanner
    isolation: process  # Parsing holds the interpreter's lock: two processes scan twice as fast as sixteen threads.
    replicas: {min: 2, max: 2}
  analyst:
    use: agents:Analyst
    replicas: {min: 1, max: 4}
  tracer: {use: "agents:Analyst", isolation: process}  # `reach` is one long chain: no short analysis may stand behind it or slow it.
  integrity: {use: "agents:Integrity"}
  behaviour: {use: "agents:Behaviour"}
  provenance: {use: "agents:Provenance"}
  reporter: {use: "agents:Reporter"}
  memory: {use: "aip.memory:Memory", key: release-gate}
  records: {use: "aip.records:Records"}  # Asked by surveyor and reporter for what the platform knows of its runs.
tasks:
  inventory:
    agent: surveyor
    capability: gate.inventory
    with: {environment: "${{ inputs.environment }}", parts: "${{ inputs.output }}/.parts"}

  last:
    agent: memory
    capability: recall
    with: {query: "verdict on the release", session: "${{ tasks.inventory.output.environment }}", limit: 1}
  baseline:
    agent: surveyor
    capability: gate.baseline
    with: {path: "${{ inputs.baseline }}", known: "${{ tasks.last.output }}"}

  # Every slice of at most 200 files, three ways. Among tasks that are equally far from the end the first in this file goes first:
  # `reach` takes longest, so it starts as soon as it can, and hashing fills the other core meanwhile.
  behaviours:
    for_each: "${{ tasks.inventory.output.slices }}"
    agent: scanner
    capability: gate.behaviour
    with: {part: "${{ item }}", marker: "${{ inputs.marker }}"}
  reach:
    agent: tracer
    capability: gate.reach
    with: {inventory: "${{ tasks.inventory.output.whole }}", behaviours: "${{ tasks.behaviours.outputs }}"}
  hashes:
    for_each: "${{ tasks.inventory.output.slices }}"
    agent: scanner
    capability: gate.hash
    with: {part: "${{ item }}", marker: "${{ inputs.marker }}"}
  native_code:
    for_each: "${{ tasks.inventory.output.slices }}"
    agent: scanner
    capability: gate.native
    with: {part: "${{ item }}", marker: "${{ inputs.marker }}"}

  # What only the whole shows.
  dependencies:
    agent: analyst
    capability: gate.dependencies
    with: {inventory: "${{ tasks.inventory.output.whole }}", behaviours: "${{ tasks.behaviours.outputs }}"}
  licences:
    agent: analyst
    capability: gate.licences
    with: {inventory: "${{ tasks.inventory.output.whole }}", dependencies: "${{ tasks.dependencies.output }}"}
  hooks:
    agent: analyst
    capability: gate.hooks
    with: {inventory: "${{ tasks.inventory.output.whole }}"}
  ownership:
    agent: analyst
    capability: gate.ownership
    with: {inventory: "${{ tasks.inventory.output.whole }}"}
  orphans:
    agent: analyst
    capability: gate.orphans
    with: {inventory: "${{ tasks.inventory.output.whole }}"}
  origins:
    agent: analyst
    capability: gate.origins
    with: {inventory: "${{ tasks.inventory.output.whole }}"}

  correlate:
    agent: analyst
    capability: gate.correlate
    with:
      inventory: "${{ tasks.inventory.output.whole }}"
      behaviours: "${{ tasks.behaviours.outputs }}"
      dependencies: "${{ tasks.dependencies.output }}"
      licences: "${{ tasks.licences.output }}"
      native_code: "${{ tasks.native_code.outputs }}"
      hashes: "${{ tasks.hashes.outputs }}"
      others:
        - "${{ tasks.reach.output }}"
        - "${{ tasks.hooks.output }}"
        - "${{ tasks.ownership.output }}"
        - "${{ tasks.orphans.output }}"
        - "${{ tasks.origins.output }}"

  # Three reviewers that see different evidence judge what is suspicious.
  judge:
    for_each: "${{ tasks.correlate.output.cases }}"
    assign: {mode: vote, voters: [integrity, behaviour, provenance], quorum: 2}
    capability: review.vote
    with: {case: "${{ item }}"}
  verdict:
    agent: analyst
    capability: gate.verdict
    with: {correlated: "${{ tasks.correlate.output }}", votes: "${{ tasks.judge.outputs }}"}

  report:
    agent: reporter
    capability: gate.report
    output: {files: contents}  # `aip run files last --to DIR` brings them to where you are.
    idempotency_key: "${{ run.id }}/report"
    with:
      inventory: "${{ tasks.inventory.output.whole }}"
      dependencies: "${{ tasks.dependencies.output }}"
      licences: "${{ tasks.licences.output }}"
      verdict: "${{ tasks.verdict.output }}"
      output: "${{ inputs.output }}"
      baseline: "${{ tasks.baseline.output }}"
  remember:
    agent: memory
    capability: remember
    with:
      text: "The verdict on the release is ${{ tasks.verdict.output.decision }}, with ${{ tasks.verdict.output.critical }} critical findings: ${{ tasks.report.output.files['report.json'] }}"
      session: "${{ tasks.inventory.output.environment }}"
      replaces: "${{ tasks.last.output.map(hit, hit.id) }}"
  approve:
    needs: [report]
    if: "${{ tasks.verdict.output.critical > 0 }}"
    gate:
      question: "The reviewers blocked ${{ tasks.verdict.output.critical }} findings (see ${{ inputs.output }}/report.html; from elsewhere: aip run files). Ship anyway?"
      default: deny
  # Runs after a skipped gate, an approval and a denial alike: the report always says how it ended.
  conclude:
    needs: [report]
    when: always
    if: "${{ tasks.verdict.status == 'succeeded' }}"
    agent: reporter
    capability: gate.conclude
    output: {files: contents}
    with:
      inventory: "${{ tasks.inventory.output.whole }}"
      dependencies: "${{ tasks.dependencies.output }}"
      licences: "${{ tasks.licences.output }}"
      verdict: "${{ tasks.verdict.output }}"
      output: "${{ inputs.output }}"
      baseline: "${{ tasks.baseline.output }}"
      gate: "${{ tasks.approve.output }}"
      status: "${{ tasks.approve.status }}"
outputs:
  verdict: "${{ tasks.verdict.output.decision }}"
  counts: "${{ tasks.verdict.output.counts }}"
  state: "${{ tasks.conclude.output.state }}"
  report: "${{ tasks.conclude.output.files }}"
