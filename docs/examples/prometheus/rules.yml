groups:
  - name: skep
    rules:
      # Every manager reports the same conditions. "max" makes one alert of them.
      - alert: SkepCondition
        expr: max by (kind, severity, object) (skep_condition) == 1
        for: 1m
        annotations:
          summary: "{{ $labels.kind }}: {{ $labels.object }}"

      - alert: SkepManagersSilent
        expr: absent(swarm_manager_leader)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Prometheus reaches no manager

      - alert: SkepMemoryLow
        expr: skep_node_memory_used_bytes / engine_daemon_engine_memory_bytes > 0.9
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} uses over 90 % of its memory"

      # Name your own daily job here.
      - alert: SkepJobOverdue
        expr: time() - max by (service) (skep_job_last_success_timestamp_seconds{service="shop_backup"}) > 26 * 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.service }} has not succeeded for a day"
