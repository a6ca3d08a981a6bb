# An example Prometheus configuration. The rules and the dashboard use these job names and the `cluster` label.
# Each target is the `http_listen` address of a node or gateway.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yaml

scrape_configs:
  - job_name: berth
    static_configs:
      - targets: ["n1.example.net:7402", "n2.example.net:7402", "n3.example.net:7402"]
        labels: { cluster: production }
  - job_name: berth-gateway
    static_configs:
      - targets: ["gateway.example.net:7444"]
        labels: { cluster: production }
  # An agent listens only on loopback, so a Prometheus on the app's host must scrape it.
  - job_name: berth-agent
    static_configs:
      - targets: ["127.0.0.1:7450"]
        labels: { cluster: production }
