rule_files: [../../../docs/examples/prometheus/rules.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'skep_condition{instance="a",kind="NodeDown",severity="critical",object="c"}', values: 1x20}
      - {series: 'skep_condition{instance="b",kind="NodeDown",severity="critical",object="c"}', values: 1x20}
      - {series: 'swarm_manager_leader{instance="a"}', values: 1x20}
      - {series: 'skep_node_memory_used_bytes{instance="a"}', values: 95x20}
      - {series: 'engine_daemon_engine_memory_bytes{instance="a"}', values: 100x20}
      - {series: 'skep_job_last_success_timestamp_seconds{service="shop_backup"}', values: 60x1700}
    alert_rule_test:
      - eval_time: 2m
        alertname: SkepCondition
        exp_alerts:
          - exp_labels: {kind: NodeDown, severity: critical, object: c}
            exp_annotations: {summary: "NodeDown: c"}
      - {eval_time: 10m, alertname: SkepManagersSilent, exp_alerts: []}
      - eval_time: 30m
        alertname: SkepManagersSilent
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: Prometheus reaches no manager}
      - eval_time: 15m
        alertname: SkepMemoryLow
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: a uses over 90 % of its memory}
      - {eval_time: 25h, alertname: SkepJobOverdue, exp_alerts: []}
      - eval_time: 27h
        alertname: SkepJobOverdue
        exp_alerts:
          - exp_labels: {severity: warning, service: shop_backup}
            exp_annotations: {summary: shop_backup has not succeeded for a day}
