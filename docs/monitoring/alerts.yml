# Prometheus alert rules for lictor. They need `telemetry { disable_hostname = true }` and one job per datacenter.
groups:
  - name: lictor
    rules:
      - alert: LictorFinding
        expr: consul_agent_finding > 0
        labels:
          severity: '{{ if eq $value 2.0 }}critical{{ else }}warning{{ end }}'
        annotations:
          summary: "{{ $labels.instance }} has a finding of the check {{ $labels.check }}. Run lictor doctor there."
      - alert: LictorAgentDown
        expr: up{job=~"lictor.*"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
      - alert: LictorNoLeader
        expr: max by (job) (consul_server_isLeader) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The servers of {{ $labels.job }} have no leader, so writes fail."
      - alert: LictorQuorumAtRisk
        expr: max by (job) (consul_autopilot_failure_tolerance) == 0 and count by (job) (consul_server_isLeader) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }} loses its quorum if one more server fails."
      - alert: LictorFrequentElections
        expr: sum by (job) (increase(consul_raft_state_leader[1h])) > 3
        labels: { severity: warning }
        annotations:
          summary: "The leader of {{ $labels.job }} changed more than 3 times in an hour."
      - alert: LictorNotifierDropped
        expr: delta(consul_notify_dropped[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Notifier {{ $labels.notifier }} dropped messages: its queue was full, or the receiver rejected them."
      - alert: LictorSiteOffline
        expr: max by (job, site) (consul_site_up) == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Site {{ $labels.site }} is not connected to the hub."
