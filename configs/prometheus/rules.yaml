# docs/operate/production.md says what to do for each alert. `page`: act now; `ticket`: act today.
groups:
  - name: aip
    rules:
      - alert: AipAway
        expr: absent(aip_processes{role="orchestrator"})
        for: 2m
        labels: {severity: page}
        annotations: {summary: "No platform answers."}
      - alert: AipRootRestarts
        expr: changes(max(aip_root_started_seconds)[15m:10s]) > 2
        labels: {severity: page}
        annotations: {summary: "The root was restarted {{ $value }} times in 15 minutes."}
      - alert: AipNotReplicating
        expr: max(aip_consensus_majority_lost) > 0 or max(aip_consensus_failing) > 0
        for: 30s
        labels: {severity: page}
        annotations: {summary: "Durable work waits for the replicas: see `aip consensus status`."}
      - alert: AipDatabaseStalled
        expr: max(aip_database_uncommitted_seconds) > 15
        labels: {severity: page}
        annotations: {summary: "PostgreSQL has not committed for {{ $value | humanizeDuration }}: see `aip doctor`."}
      - alert: AipSupervisorGaveUp
        expr: sum(increase(aip_supervisors_gave_up_total[10m])) > 0
        labels: {severity: page}
        annotations: {summary: "A supervisor restarted its children too often and gave up for a while."}
      - alert: AipAuditBehind
        expr: max(aip_audit_lag_seconds) > 15
        for: 30s
        labels: {severity: page}
        annotations: {summary: "The audit log is {{ $value | humanizeDuration }} behind; no effect begins meanwhile."}
      - alert: AipAuditLost
        expr: sum(increase(aip_audit_dropped_total[10m])) > 0
        labels: {severity: page}
        annotations: {summary: "Audit entries were given up; the log has a gap."}
      - alert: AipEffectInDoubt
        expr: sum(increase(aip_effects_total{outcome="unknown"}[10m])) > 0
        labels: {severity: page}
        annotations: {summary: "An effect was begun and nobody knows its outcome."}
      - alert: AipMessagesFailed
        expr: sum(aip_messages_failed) > 0
        labels: {severity: ticket}
        annotations: {summary: "{{ $value }} accepted messages have failed for good; see aip messages failed."}
      - alert: AipWorkStranded
        expr: sum by (kind) (aip_work_stranded) > 0
        labels: {severity: ticket}
        annotations: {summary: "{{ $value }} pieces of work are stranded as {{ $labels.kind }}; see aip stranded list."}
      - alert: AipWorkOverdue
        expr: max by (kind) (aip_work_overdue_seconds) > 0
        labels: {severity: ticket}
        annotations: {summary: "Work of the kind {{ $labels.kind }} has waited over 30 days for a decision; see aip gc --dry-run."}
      - alert: AipMessagesStalled
        expr: sum(aip_messages_stalled) > 0
        for: 30m
        labels: {severity: ticket}
        annotations: {summary: "{{ $value }} messages wait for a model, a key or a budget; see aip messages failed."}
      - alert: AipBudgetSpent
        expr: sum(aip_budgets{state="spent"}) > 0
        labels: {severity: page}
        annotations: {summary: "A budget refuses calls; see aip approve."}
      - alert: AipBudgetLow
        expr: sum(aip_budgets{state="low"}) > 0
        labels: {severity: ticket}
        annotations: {summary: "A budget is 80 % spent; see aip doctor."}
      - alert: AipPersonBudgetSpent
        expr: sum(aip_person_budgets{state="spent"}) > 0
        labels: {severity: ticket}
        annotations: {summary: "A person has spent their budget; see aip approve."}
      - alert: AipSpeakerRefused
        expr: sum(increase(aip_speakers_refused_total[10m])) > 0
        labels: {severity: page}
        annotations: {summary: "A process did not prove who it is, or spoke for another."}
      - alert: AipKillNotTold
        expr: sum(increase(aip_notifications_failed_total[10m])) > 3
        labels: {severity: page}
        annotations: {summary: "Somebody who is to be told of kill orders cannot be reached."}
      - alert: AipKillOrderStands
        expr: sum by (level) (aip_kill_orders) > 0
        for: 1h
        labels: {severity: ticket}
        annotations: {summary: "A kill order has stood for an hour ({{ $labels.level }})."}
      - alert: AipProcessesLost
        expr: sum by (role) (increase(aip_processes_lost_total[10m])) > 3
        labels: {severity: ticket}
        annotations: {summary: "Processes end unasked, again and again ({{ $labels.role }})."}
      - alert: AipPolicyRefused
        expr: sum(increase(aip_policies_refused_total[10m])) > 0
        labels: {severity: ticket}
        annotations: {summary: "A policy did not come into force; the one before it holds."}
      - alert: AipMemberMissing
        expr: max(aip_consensus_members_missing) > 0
        for: 2m
        labels: {severity: ticket}
        annotations: {summary: "{{ $value }} replicas are missing: see `aip consensus status`."}
      - alert: AipBackupOld
        expr: max(aip_backup_age_seconds) and max(aip_backup_late) > 0
        for: 15m
        labels: {severity: ticket}
        annotations: {summary: "A backup is overdue; the last one is {{ $value | humanizeDuration }} old."}
      - alert: AipBackupFailing
        expr: max(aip_backup_failing) > 0
        for: 15m
        labels: {severity: ticket}
        annotations: {summary: "Scheduled backups fail; see aip doctor."}
      - alert: AipAuditUnsigned
        expr: sum(aip_audit_unsigned) > 5000
        for: 1m
        labels: {severity: ticket}
        annotations: {summary: "The audit log is written and not signed."}
      - alert: AipClockOff
        expr: max by (node) (abs(aip_clock_ahead_seconds)) > 1
        for: 5m
        labels: {severity: ticket}
        annotations: {summary: "The clock of {{ $labels.node }} is {{ $value | humanizeDuration }} off the control node's."}
      - alert: AipCircuitOpen
        expr: sum(aip_circuits{state="open"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations: {summary: "{{ $value }} circuits stay open; what they lead to keeps failing."}
      - alert: AipMailboxFull
        expr: max(aip_mailbox_messages_max) > 800 # Of 1,000, mailbox_max in aip/storage/settings/__init__.py.
        for: 2m
        labels: {severity: ticket}
        annotations: {summary: "An agent is slower than its senders."}
      - alert: AipLoopBlocked
        expr: sum(increase(aip_loops_blocked_total[10m])) > 0
        labels: {severity: ticket}
        annotations: {summary: "An agent held up all others of its cell."}
