# Prometheus discovers all nodes through the one that is listed here. List several if that node may be down for long.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: peernode
    http_sd_configs:
      - url: http://127.0.0.1:7750/v1/sd/prometheus
        refresh_interval: 15s
