# Outside MCP servers as agents: what changed in a repository, and when that was asked. Works offline.
#
#   pip install mcp-server-git mcp-server-time        (beside the platform: `python` below is the platform's own)
#   aip submit examples/tools/plan.yaml -i repository="$PWD"
apiVersion: aip/v3
kind: Plan
metadata:
  name: tools
untrusted: allow # no model reads the servers' text, so a call after the first needs no approval
inputs:
  repository: {type: string} # the absolute path of a git repository: a server has a folder of its own
  commits: {type: integer, default: 5, minimum: 1, maximum: 50}
  timezone: {type: string, default: Europe/Zurich}
defaults:
  timeout: 1m
limits:
  budget: {tool_calls: 20}
tools:
  git: {command: [python, -m, mcp_server_git], allow: [git_log, git_status], safe: ["*"]} # it offers git_commit too; not to this plan
  time: {command: [python, -m, mcp_server_time], allow: [get_current_time], safe: ["*"]}
tasks:
  now:
    agent: tools.time
    capability: get_current_time
    with: {timezone: "${{ inputs.timezone }}"}
  log:
    agent: tools.git
    capability: git_log
    with: {repo_path: "${{ inputs.repository }}", max_count: "${{ inputs.commits }}"}
  status:
    agent: tools.git
    capability: git_status
    with: {repo_path: "${{ inputs.repository }}"}
outputs:
  asked_at: "${{ tasks.now.output.datetime }}"
  log: "${{ tasks.log.output }}"
  status: "${{ tasks.status.output }}"
