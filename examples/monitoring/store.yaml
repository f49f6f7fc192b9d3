# The configuration of a Prometheus for `kijabi store` without Kubernetes. List all members: their client
# addresses, or those of --listen-metrics-urls. Give each further cluster a job named kijabi-store-NAME.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [store-rules.yaml]
scrape_configs:
  - job_name: kijabi-store
    static_configs:
      - targets: ["10.0.0.1:2379", "10.0.0.2:2379", "10.0.0.3:2379"]
    # Without TLS, remove these two lines.
    scheme: https
    tls_config: {ca_file: ca.crt}
