# One node is named here, and it names the others. Name several if that one may be down for long.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: peernode
    http_sd_configs:
      - url: http://127.0.0.1:7750/v1/sd/prometheus
        refresh_interval: 15s
