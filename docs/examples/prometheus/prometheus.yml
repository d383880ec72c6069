# Every node runs with --metrics-addr 0.0.0.0:9323.
rule_files:
  - rules.yml

scrape_configs:
  - job_name: skep
    scrape_interval: 30s
    static_configs:
      - targets: ["192.168.1.20:9323", "192.168.1.21:9323", "192.168.1.22:9323"]
