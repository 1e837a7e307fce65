# Every setting of a platform, with its default. Copy this file to AIP_HOME/aip.yaml (~/.aip/aip.yaml), remove the `#` from
# the lines that you change and from their section, and run `aip settings check`.
# A name ends in its unit: _s are seconds, _bytes_max bytes. `aip settings show` prints the settings in force.

# The size of a platform, and when it frees resources. Changes take effect at the next `aip up`.
#limits:
#  density: 500                           # Agents that share a process, unless a plan sets another number. [1 to 10000]
#  mailbox_max: 1000                      # Messages that wait for one agent. When there are more, senders wait. [1 to 100000]
#  threads_max: 16                        # Synchronous calls at a time in a process; after 5 s, of one capability. [1 to 256]
#  spawn_per_agent_max: 10000             # Children that one agent may spawn. [0 to 200000]
#  payload_bytes_max: 8388608             # The largest message, and the largest answer. [1024 to 8388608]
#  checkpoint_bytes_max: 16777216         # The largest checkpoint, within payload_bytes_max. [1024 to 16777216]
#  call_timeout_s: 60                     # Time limit of calls that set none. [more than 0, at most 86400]
#  agent_restarts_max: 5                  # Failed starts of one agent before it is given up. [1 to 1000]
#  agent_restart_window_s: 60             # The period in which failed starts count. [more than 0, at most 86400]
#  loop_warn_s: 1                         # An agent that blocks its process this long is reported. [0.1 to 86400]
#  loop_fatal_s: 30                       # A cell or host of runs that is blocked this long is restarted. [1 to 86400]
#  frozen_s: 25                           # Any other process that is frozen this long is replaced. [5 to 86400]
#  idle_passivate_s: 300                  # An agent without messages this long leaves memory. [1 to 31622400]
#  idle_pool_s: 120                       # Processes that have no agents this long end. [1 to 31622400]
#  idle_run_s: 15                         # A run that only waits for a person or a call this long has no process. [1 to 86400]
#  update_watch_s: 3600                   # An update whose work fails within this time raises an alert; 0: never. [0 to 86400]
#  code_grace_s: 600                      # `aip gc` spares newer code. It must outlast a submission. [1 to 86400]
#  run_hosts: 2                           # Processes that runs share, up to 4,000 runs each. [1 to 64]
#  broker_partitions: 1                   # Processes of the broker, among which people's chats are divided. [1 to 16]
#  idle_stop_s: 1800                      # A platform without work this long ends; 0: never. `aip up --idle-stop` overrides it. [0 to 31622400]
#  ended_processes_max: 10000             # The orchestrator restarts after so many, to free Ray's records. [1 to 1000000000]
#  workspace_command_s: 120               # Time limit of a command in a workspace. [1 to 3000]
#  workspace_memory_bytes: 1073741824     # Memory of all processes of such a command. [67108864 to 1099511627776]
#  workspace_processes_max: 128           # Processes and threads of such a command. [4 to 4096]
#  workspace_bytes_max: 268435456         # Size of the files of one workspace. [1048576 to 2147483648]
#  workspace_files_max: 20000             # Files and folders of one workspace. [16 to 200000]
#  workspace_commands_max: 8              # Commands at a time in one process of agents. [1 to 256]

# How many operators must sign to lower a kill order, and what issues one automatically. Changes apply within a second.
#kill:
#  reset_signers:                         # Operators who must sign before an order is lowered. Without it 2 on a cluster, else 1. [1 to 16]
#  triggers:                              # Conditions that issue a kill order automatically.
#    breaker_storm:                       # Triggers when many circuit breakers open at once, since a shared dependency is down and more work makes it worse.
#      enabled: false                     # Whether this trigger is on.
#      circuits: 20                       # The number of distinct circuits that must open within `window_s`. [at least 2]
#      window_s: 10                       # How far back it looks. [more than 0, at most 86400]
#      level: pause                       # The level of the kill order that it issues. [one of throttle, pause, quarantine, drain, terminate]
#      rate: 1                            # The rate of a throttle, in turns a second. [more than 0]
#    spend_rate:                          # Triggers when a run spends faster than its limit, to stop the run before its budget is gone.
#      enabled: false                     # Whether this trigger is on; it covers only runs whose plan has a budget.
#      per_minute: {}                     # The most of each unit that one run may spend: {tokens: 100000}.
#      level: pause                       # The level of the kill order that it issues. [one of throttle, pause, quarantine, drain, terminate]
#      rate: 1                            # The rate of a throttle, in turns a second. [more than 0]
#    audit_failure:                       # Issues a kill order when the audit log does not answer. Effects cannot start without the log. Without the kill order, more and more effects would pile up while they wait.
#      enabled: true                      # Whether this trigger is on.
#      after_s: 30                        # How long the audit log may not answer. [more than 0, at most 86400]
#      level: quarantine                  # The level of the kill order that it issues. [one of throttle, pause, quarantine, drain, terminate]
#      rate: 1                            # The rate of a throttle, in turns a second. [more than 0]
#    lost_quorum:                         # Triggers when a majority of the platform's mirrors is no longer reachable. Work that needs durable writes cannot continue then. The kill order holds back all other work too, until the majority is restored.
#      enabled: false                     # Whether this trigger is on; it needs mirrors.
#      after_s: 10                        # How long the majority may be lost. [more than 0, at most 86400]
#      level: quarantine                  # The level of the kill order that it issues. [one of throttle, pause, quarantine, drain, terminate]
#      rate: 1                            # The rate of a throttle, in turns a second. [more than 0]

# The receivers that are notified of kill orders and of work that waits for a person. Changes apply within a second.
#notify:
#  console_url: "http://127.0.0.1:8700"   # The gateway's URL, for links.
#  receivers:                             # The receivers, by names that you choose.
#    finance:                             # A receiver of notifications, with exactly one of `webhook`, `slack` and `smtp`.
#      slack:                             # A receiver that gets messages through a Slack incoming webhook.
#        url: "secret:SLACK_URL"          # The secret with its URL.
#      events: ["approval", "doubt", "budget", "failed"]  # Any of kill, approval, question, login, doubt, budget, failed, stalled, rollback, chat. failed includes failed runs, abandoned calls, dropped times and failing updates.
#      project: default                   # The project whose work it hears of.
#      arguments: false                   # Whether it gets unlabelled arguments.
#      per_minute: 10                     # More waiting work becomes a summary. [1 to 1000]
#      from_level: throttle               # The lowest level that is reported; lowered orders are always reported. [one of throttle, pause, quarantine, drain, terminate, revoke, lockdown]
#    night-shift:                         # A receiver of notifications, with exactly one of `webhook`, `slack` and `smtp`.
#      smtp:                              # A receiver that gets email through an SMTP server.
#        host: mail.example               # The mail server.
#        port: 587                        # Its port. [1 to 65535]
#        tls: starttls                    # How the connection is encrypted. [one of starttls, implicit, none]
#        user: aip                        # The user name; empty: no login.
#        password: "secret:MAIL_PASSWORD"  # That user's password.
#        sender: "aip@example.com"        # The sender's address.
#        to: ["night@example.com"]        # The recipients' addresses.
#        timeout_s: 20                    # The time limit of one attempt. [more than 0, at most 60]
#      events: ["kill"]                   # Any of kill, approval, question, login, doubt, budget, failed, stalled, rollback, chat. failed includes failed runs, abandoned calls, dropped times and failing updates.
#      project: default                   # The project whose work it hears of.
#      arguments: false                   # Whether it gets unlabelled arguments.
#      per_minute: 10                     # More waiting work becomes a summary. [1 to 1000]
#      from_level: throttle               # The lowest level that is reported; lowered orders are always reported. [one of throttle, pause, quarantine, drain, terminate, revoke, lockdown]
#    pager:                               # A receiver of notifications, with exactly one of `webhook`, `slack` and `smtp`.
#      webhook:                           # A receiver that gets a CloudEvent by HTTP POST, signed according to standardwebhooks.com.
#        url: "https://pager.example/hooks/aip"  # The webhook's URL.
#        secret: "secret:PAGER_HOOK"      # What it is signed with: whsec_… in base64, or any text of 24 bytes and more.
#        timeout_s: 10                    # The time limit of one attempt. [more than 0, at most 60]
#      events: ["kill"]                   # Any of kill, approval, question, login, doubt, budget, failed, stalled, rollback, chat. failed includes failed runs, abandoned calls, dropped times and failing updates.
#      project: default                   # The project whose work it hears of.
#      arguments: false                   # Whether it gets unlabelled arguments.
#      per_minute: 10                     # More waiting work becomes a summary. [1 to 1000]
#      from_level: pause                  # The lowest level that is reported; lowered orders are always reported. [one of throttle, pause, quarantine, drain, terminate, revoke, lockdown]

# Settings for the audit log's per-message records, which are stored in separate files. Changes apply within a second.
#audit:
#  keep_messages_mib: 1024                # MiB of admitted messages, the latest; 0 keeps none. [0 to 1048576]

# Days until old data is removed; unset means never. A new data directory's aip.yaml sets initial values.
#retention:
#  runs_days:                             # After a run's end. Its results, logs, agents' states and idempotency key go with it. [more than 0, at most 36600]
#  conversations_days:                    # After the last turn of a chat conversation. [more than 0, at most 36600]
#  code_days:                             # After code was last submitted, if nothing uses it. [more than 0, at most 36600]
#  audit_days:                            # Until segments of the audit log move to audit/archive/. None is deleted. [more than 0, at most 36600]

# Backups on a schedule. They are off without a `folder`. Changes apply within seconds.
#backups:
#  folder: ""                             # Where the files go: an absolute path outside the data directory.
#  cron: "0 3 * * *"                      # When: minute, hour, day, month and weekday.
#  timezone: UTC                          # The time zone of `cron`.
#  keep: 7                                # The newest files that stay in the folder. [1 to 10000]
#  command: []                            # Runs after each backup, such as [rclone, copy, "{file}", "offsite:aip"].
#  plain: false                           # Whether to leave them unencrypted, without AIP_BACKUP_KEY.
#  with_keys: true                        # Whether the files have private keys and secrets.
#  with_data: true                        # Whether they have agents' own folders in data/.
#  timeout_s: 3600                        # The time limit of one backup, and that of the command. [more than 0, at most 86400]

# The headquarters platform whose kill orders also apply to this site. Changes apply within a second.
#site:
#  of: "https://hq.example.com"           # The gateway of headquarters.
#  key: "secret:HQ"                       # A key for that gateway, with the scope kill.
#  alone: 7d                              # How long effects continue without contact with headquarters.
#  ca_file: ""                            # Trusted instead of the system's authorities.

# Your organisation's OPA server, which must also allow each effect.
#opa:
#  url: "https://opa.example.com:8181"    # The server's URL.
#  path: "aip/decision"                   # The rule that is asked: a decision, or true and false.
#  token: "secret:OPA_TOKEN"              # The bearer token.
#  ca_file: ""                            # Trusted instead of the system's authorities.
#  deadline_s: 0.5                        # The time limit of one decision. [more than 0, at most 30]

# Settings of memories. Changes apply to each memory from its next start.
#memory:
#  embedding: static                      # Model that compares meanings: static, none, a folder, or OWNER/NAME[@REVISION] on huggingface.co.
#  reranker: none                         # Cross-encoder that reorders the best hits: none, a folder, or OWNER/NAME[@REVISION] on huggingface.co.

# Encryption at rest of secrets, keys, runs and journals. It begins with the next `aip up`, or with `aip keys seal`.
#at_rest:
#  key: ""                                # secret:NAME of a random key in the environment or the keyring, or nodes; empty: none, or a database's.

# The nodes that must pass attestation to get the platform's keys. A changed setting applies to nodes that join later.
#nodes:
#  confidential:                          # The attestation settings of one kind of node. Ordinary nodes have the kind `agent`. A node with the Ray resource `NAME_slots` has the kind `NAME`, such as `confidential`.
#    attest: rules.yaml                   # Rules for its evidence, a file in AIP_HOME (docs/operate/security.md).

# An HTTP proxy for effects, webhooks, A2A, notifications and payments (docs/operate/cluster.md). A change applies to new connections.
#proxy:
#  url: ""                                # http://HOST:PORT; empty: connections are direct.
#  user: ""                               # For a proxy that needs a login (Basic).
#  password: ""                           # That user's password: secret:NAME.
#  by_name: []                            # Hosts of https URLs that the proxy resolves; for all others it gets a checked address.
#  direct: []                             # Ranges of public addresses that are reached without it, as private ones are.

# The credentials for the payment facilitator that gateway.yaml names (docs/advanced.md). They are read again for each request to the facilitator.
#facilitator:
#  url: ""                                # The facilitator, as in gateway.yaml. No other gets this login.
#  headers: {}                            # Sent with each request; values may contain secret:NAME.
#  coinbase_key_id: ""                    # For Coinbase's facilitator: the id of a secret API key.
#  coinbase_key: ""                       # That key, which signs a token for each request: secret:NAME.

# Mirrors of the data directory on other nodes. Changes apply from the next `aip up`.
#consensus:
#  replicas: 1                            # 1, 3 or 5 nodes have the journals and files.
#  folder: ""                             # The folder for each node's mirror and key shares; empty: AIP_HOME.nodes.
#  replace_after_s: 45                    # A member or key holder that is lost this long is replaced. [1 to 2592000]
