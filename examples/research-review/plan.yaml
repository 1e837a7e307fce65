# Find, read, draft, judge, approve, publish: a question, answered out of a folder of texts. Works offline.
#
#   aip submit examples/research-review/plan.yaml
#   aip submit examples/research-review/plan.yaml -i gate=always -i question="How did lighthouses help sailors?"
apiVersion: aip/v3
kind: Plan
metadata:
  name: research-review
  labels: {team: research, data: public}
inputs:
  question: {type: string, minLength: 3, maxLength: 300, default: How was longitude found at sea?}
  documents: {type: string, format: path, required: false, description: A folder of texts; those beside this plan if left out.}
  output: {type: string, format: path, default: research-review-output}
  limit: {type: integer, default: 8, minimum: 1, maximum: 50, description: The most documents to read.}
  gate: {type: string, enum: [disputed, always], default: disputed, description: When a person is asked.}
defaults:
  timeout: 1m
  retry: {attempts: 3, backoff: {initial: 200ms, max: 5s}, on: [transient, timeout, agent_lost]}
limits:
  deadline: 25h # the gate waits a day
  concurrency: 8
  concurrency_by_label: {effect=external-write: 1}
  budget: {tool_calls: 60}
agents:
  librarian: {use: "agents:Librarian", replicas: {min: 1, max: 4}}
  author: {use: "agents:Author"}
  citations: {use: "agents:Citations"}
  coverage: {use: "agents:Coverage"}
  tone: {use: "agents:Tone"}
  publisher: {use: "agents:Publisher"}
tasks:
  find:
    agent: librarian
    capability: library.find
    with: {folder: "${{ inputs.documents }}", question: "${{ inputs.question }}", limit: "${{ inputs.limit }}"}
    output: {schema: {type: array, minItems: 1, items: {type: string}}}
  read:
    for_each: "${{ tasks.find.output }}"
    agent: librarian
    capability: library.read
    with: {folder: "${{ inputs.documents }}", document: "${{ item }}", question: "${{ inputs.question }}"}
    max_parallel: 4
    allow_failures: 25% # a page that is torn does not stop the work; the report says that it was not read
    output:
      schema:
        type: object
        required: [document, title, quotes]
        properties:
          document: {type: string}
          title: {type: string}
          quotes: {type: array, maxItems: 3, items: {type: object, required: [sentence, quote]}}
  draft:
    agent: author
    capability: report.write
    with: {question: "${{ inputs.question }}", notes: "${{ tasks.read.outputs }}"}
    output: {schema: {type: object, required: [title, sections], properties: {sections: {type: array, minItems: 1}}}, ttl: 7d}
  keep:
    agent: author
    capability: report.keep
    priority: high # a person may wait to read it
    with:
      draft: "${{ tasks.draft.output }}"
      found: "${{ tasks.find.output }}"
      notes: "${{ tasks.read.outputs }}"
      output: "${{ inputs.output }}"
      slot: "${{ run.id }}"
    compensate: {capability: report.discard, with: {output: "${{ inputs.output }}", slot: "${{ run.id }}"}}
  judge:
    capability: report.review
    assign: {mode: vote, voters: [citations, coverage, tone], quorum: 3, method: majority, deadline: 1m}
    with:
      draft: "${{ tasks.draft.output }}"
      question: "${{ inputs.question }}"
      notes: "${{ tasks.read.outputs }}"
      folder: "${{ inputs.documents }}"
  approve:
    needs: [keep]
    if: "${{ inputs.gate == 'always' || size(tasks.judge.output.counts) > 1 || tasks.judge.output.decision != 'publish' }}"
    gate:
      question: "The reviewers say ${{ tasks.judge.output.counts }}. Publish ${{ tasks.keep.output }}?"
      expires: 24h
      default: deny
  publish:
    needs: [approve]
    when: none_failed # a gate that was skipped is fine, one that was denied is not
    # And what was skipped because something earlier failed is no draft.
    if: "${{ tasks.keep.status == 'succeeded' && tasks.judge.status == 'succeeded' }}"
    agent: publisher
    capability: report.publish
    priority: high
    labels: {effect: external-write}
    idempotency_key: "publish/${{ run.id }}"
    with:
      draft: "${{ tasks.draft.output }}"
      kept: "${{ tasks.keep.output }}"
      output: "${{ inputs.output }}"
      slot: "${{ run.id }}"
finally:
  tidy:
    agent: publisher
    capability: report.tidy
    with: {output: "${{ inputs.output }}", slot: "${{ run.id }}"}
outputs:
  published: "${{ tasks.publish.output }}"
  decision: "${{ tasks.judge.output.decision }}"
  votes: "${{ tasks.judge.output.votes }}"
  read: "${{ tasks.find.output }}"
