apiVersion: aip/v3
kind: Plan
metadata:
  name: review                       # lower case letters, digits, - _ .
  labels: {team: research}
inputs:                              # a subset of JSON Schema; without default an input must be given
  texts: {type: array, items: {type: string, minLength: 1, maxLength: 10000}, minItems: 1, maxItems: 500, uniqueItems: true}
  style: {type: string, enum: [short, long], default: short, description: "How much to write."}
  score: {type: number, minimum: 0, exclusiveMaximum: 10, default: 5}
  above: {type: number, exclusiveMinimum: 0, maximum: 1, default: 0.5}
  label: {type: string, pattern: "^[a-z]+$", required: false}
  target: {type: string, format: path, default: out}
  options: {type: object, properties: {deep: {type: boolean}}, additionalProperties: false, default: {}}
defaults:
  timeout: 5m                        # of one attempt, from start to end
  retry:
    attempts: 3                      # the first one included
    backoff: {initial: 1s, factor: 2, max: 60s, jitter: 0.2}
    on: [transient, timeout, agent_lost]   # or any
limits:
  deadline: 2h
  concurrency: 64                    # attempts at work at the same time
  concurrency_by_label: {effect=external-write: 1}
  budget: {tokens: 500000, usd: 5.00, credits: 200}   # usd becomes usd_micro; any unit, whole amounts
  dynamic_tasks: 50                  # that agents may add, in all
  on_exceeded: pause                 # pause | fail | finish_running
together: false                      # true: all agents of the plan's own code live on one node
agents:
  writer:
    use: agents:Writer               # module:Name beside the plan, or installed
    config: {tone: dry, token: "secret:WRITER_TOKEN"}
    replicas: {min: 1, max: 8}       # or a number
    isolation: cell                  # cell: many agents share a process; process: each has its own; container: a sandbox each
    density: 100                     # agents that share one cell
    resources: {cpu: 0.1, memory: 64Mi}
    node: gpu                        # the kind of node that it lives on; left out: an ordinary one
    restart: {strategy: one_for_one, max: 5, within: 1m}
    runtime_env: {}
  reviewer: {use: "agents:Reviewer", replicas: 3}
  stranger:
    use: strangers:Reviewer
    isolation: container
    image: localhost/science@sha256:2c26b46b68ffc68ff99b453c1d30413413422d706483bfa0f98a5e886266e7ae
models:
  thinker:                           # asked as ctx.model("thinker")
    base_url: https://api.example.com/v1
    model: small-1
    api_key: secret:EXAMPLE_KEY      # a name, never the key
    prices: {input: 0.15, output: 0.60, cached_input: 0.05}   # USD per million tokens
    max_output_tokens: 2000
    context_tokens: 128000
    timeout: 2m
    idle_timeout: 30s
    retries: 3
    concurrency: 8
    output_limit_field: max_tokens   # or max_completion_tokens
    structured_output: json_schema   # or validate
tools:
  git:
    command: [python, -m, mcp_server_git]
    allow: [git_log, git_commit]
    effects: [git_commit]            # which of them change the world
    env: {GIT_PAGER: cat}
    cwd: .
    timeout: 30s
    start_timeout: 30s
    result_bytes_max: 1Mi
    concurrency: 8
    protocol: auto
  web: {url: "https://tools.example.com/mcp", headers: {Authorization: "Bearer secret:WEB"}, allow: ["*"]}
tasks:
  log: {agent: tools.git, capability: git_log, with: {repo_path: .}}
  write:
    for_each: "${{ inputs.texts }}"  # once for each item, as `item` and `index`
    max_parallel: 16
    allow_failures: 20%              # or a number
    agent: writer                    # left out: the registry finds one by capability
    capability: text.write
    with: {text: "${{ item }}", number: "${{ index }}", style: "${{ inputs.style }}"}
    idempotency_key: "${{ run.id }}/${{ index }}"
    timeout: 30s
    heartbeat: 10s                   # without progress for so long an attempt is lost
    deadline: 10m                    # the task with all its attempts
    retry: {attempts: 5}             # the rest holds from `defaults`
    priority: high                   # low | normal | high
    labels: {step: draft}
    budget: {tokens: 100000}
    output:
      ttl: 7d
      files: files                   # the field of the result that has files, as `aip run files` gives them back
      schema:                        # a result that breaks it fails its attempt
        title: Text
        oneOf: [{$ref: "#/$defs/text"}, {const: null}]
        allOf: [{anyOf: [{type: string}, {type: "null"}]}]
        $defs: {text: {type: string}, pair: {type: array, prefixItems: [{type: string}, {type: integer}]}}
  price:
    capability: text.price
    assign: {mode: market, auction: vickrey, max_price: 10, bid_timeout: 2s, bidders: [writer]}
  judge:
    agent: reviewer
    capability: review.vote          # answers an object with `vote`
    assign: {mode: vote, voters: 3, quorum: 2, method: weighted, weight: reputation, threshold: 0.5, deadline: 5m}
    with: {texts: "${{ tasks.write.outputs }}"}
  second:
    capability: review.vote
    assign: {mode: vote, voters: [writer, reviewer], method: weighted, weights: {reviewer: 2}}   # or mode: direct
    with: {texts: "${{ tasks.write.outputs }}"}
  chapter: {plan: ./chapter.yaml, with: {title: "${{ inputs.style }}"}}   # a run of another plan
  approve:
    if: "${{ tasks.judge.output.decision != 'good' }}"
    gate: {question: "Publish all the same?", approvers: ["user:ada"], expires: 24h, default: deny}
  publish:
    needs: [judge, approve]          # beside what `with` refers to
    when: none_failed                # all_ok | none_failed | any_ok | always
    agent: writer
    capability: text.publish
    labels: {effect: external-write}
    with: {texts: "${{ tasks.write.outputs }}"}
    compensate: {agent: writer, capability: text.retract, with: {why: "${{ run.error }}"}, timeout: 1m, retry: {attempts: 5}}
finally:
  tidy: {agent: writer, capability: text.tidy, with: {how: "${{ run.state }}"}}
outputs:
  published: "${{ tasks.publish.output }}"
