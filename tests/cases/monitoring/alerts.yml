# Unit tests of the shipped alert rules, for `promtool test rules`.
rule_files: [../../../docs/monitoring/alerts.yml]
tests:
  - name: one of two datacenters loses its leader
    interval: 1m
    input_series:
      - { series: 'consul_server_isLeader{job="lictor-a",instance="s1"}', values: 1 1 0 0 0 }
      - { series: 'consul_server_isLeader{job="lictor-a",instance="s2"}', values: 0 0 0 0 0 }
      - { series: 'consul_server_isLeader{job="lictor-b",instance="s3"}', values: 1 1 1 1 1 }
    alert_rule_test:
      - { alertname: LictorNoLeader, eval_time: 2m, exp_alerts: [] }
      - alertname: LictorNoLeader
        eval_time: 4m
        exp_alerts:
          - exp_labels: { job: lictor-a, severity: critical }
            exp_annotations: { summary: "The servers of lictor-a have no leader, so writes fail." }
  - name: a single server is not reported as a quorum at risk
    interval: 1m
    input_series:
      - { series: 'consul_server_isLeader{job="lictor-a",instance="s1"}', values: 1+0x10 }
      - { series: 'consul_server_isLeader{job="lictor-a",instance="s2"}', values: 0+0x10 }
      - { series: 'consul_autopilot_failure_tolerance{job="lictor-a",instance="s1"}', values: 0+0x10 }
      - { series: 'consul_server_isLeader{job="lictor-b",instance="s3"}', values: 1+0x10 }
      - { series: 'consul_autopilot_failure_tolerance{job="lictor-b",instance="s3"}', values: 0+0x10 }
    alert_rule_test:
      - alertname: LictorQuorumAtRisk
        eval_time: 10m
        exp_alerts:
          - exp_labels: { job: lictor-a, severity: warning }
            exp_annotations: { summary: "lictor-a loses its quorum if one more server fails." }
  - name: a site is offline only if no hub server has its connection
    interval: 1m
    input_series:
      - { series: 'consul_site_up{job="lictor",instance="s1",site="open"}', values: 0+0x20 }
      - { series: 'consul_site_up{job="lictor",instance="s2",site="open"}', values: 1+0x20 }
      - { series: 'consul_site_up{job="lictor",instance="s1",site="closed"}', values: 0+0x20 }
    alert_rule_test:
      - alertname: LictorSiteOffline
        eval_time: 20m
        exp_alerts:
          - exp_labels: { job: lictor, site: closed, severity: warning }
            exp_annotations: { summary: "Site closed is not connected to the hub." }
  - name: one rule covers every finding, with its severity
    interval: 1m
    input_series:
      - { series: 'consul_agent_finding{instance="s1",check="wan"}', values: 0 1 }
      - { series: 'consul_agent_finding{instance="s1",check="disk"}', values: 0 2 }
      - { series: 'consul_agent_finding{instance="s1",check="dns"}', values: 1 0 }
    alert_rule_test:
      - alertname: LictorFinding
        eval_time: 1m
        exp_alerts:
          - exp_labels: { instance: s1, check: wan, severity: warning }
            exp_annotations: { summary: "s1 has a finding of the check wan. Run lictor doctor there." }
          - exp_labels: { instance: s1, check: disk, severity: critical }
            exp_annotations: { summary: "s1 has a finding of the check disk. Run lictor doctor there." }
