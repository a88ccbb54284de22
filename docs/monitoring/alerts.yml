# Prometheus alert rules for lictor. They need `telemetry { disable_hostname = true }` and one job per datacenter.
groups:
  - name: lictor
    rules:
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
      - alert: LictorServerUnhealthy
        expr: min by (job) (consul_autopilot_healthy) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A server of {{ $labels.job }} is unhealthy. Run lictor operator raft list-peers."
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
      - alert: LictorSlowCommits
        expr: consul_raft_commitTime{quantile="0.9"} > 1000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Writes at {{ $labels.instance }} take more than a second. Check the disks and the network."
      - alert: LictorAgentFailed
        expr: max by (job) (consul_memberlist_node_instances{node_state="failed"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Agents of {{ $labels.job }} are unreachable. Run lictor members."
      - alert: LictorRequestsFailing
        expr: rate(consul_client_rpc_failed[5m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Requests from {{ $labels.instance }} to the servers fail."
      - alert: LictorCertificateExpiring
        expr: consul_agent_tls_cert_expiry < 86400 or consul_agent_https_cert_expiry < 86400
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires within a day."
      - alert: LictorBackupOverdue
        expr: consul_backup_age > 7200
        labels: { severity: warning }
        annotations:
          summary: "No scheduled backup has succeeded at {{ $labels.instance }} for 2 hours."
      - alert: LictorNotifierStuck
        expr: consul_notify_queued > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Notifier {{ $labels.notifier }} cannot deliver its messages."
      - alert: LictorNotifierDropped
        expr: delta(consul_notify_dropped[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Notifier {{ $labels.notifier }} dropped messages: its queue was full, or the receiver rejected them."
      - alert: LictorDiscoveryFailing
        expr: consul_discovery_failures > 2
        labels: { severity: warning }
        annotations:
          summary: "Discoverer {{ $labels.discoverer }} at {{ $labels.instance }} keeps failing."
      - alert: LictorPluginNotLoaded
        expr: consul_plugin_serving == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot load plugin {{ $labels.plugin }}."
      - alert: LictorPluginRejected
        expr: delta(consul_plugin_refused[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} rejected a new version of plugin {{ $labels.plugin }}. Run lictor plugin show."
      - alert: LictorTemplateFailing
        expr: consul_template_failing > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A template, its data source or its command fails at {{ $labels.instance }}. See /v1/agent/templates."
      - alert: LictorResourceShortage
        expr: consul_agent_shortage > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is short of {{ $labels.resource }}. Run lictor doctor."
      - alert: LictorSiteOffline
        expr: max by (job, site) (consul_site_up) == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Site {{ $labels.site }} is not connected to the hub."
