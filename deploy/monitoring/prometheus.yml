# Prometheus for a cluster of three servers that have `http: 8222`. Keep alerts.yml beside this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

# alerting:
#   alertmanagers:
#     - static_configs:
#         - targets: ["localhost:9093"]

scrape_configs:
  # One job per cluster. The rules and dashboards need job names that begin with "levee", such as levee-east.
  - job_name: levee
    static_configs:
      # `instance` names the server in alerts and graphs.
      - targets: ["10.0.0.1:8222"]
        labels: {instance: n1}
      - targets: ["10.0.0.2:8222"]
        labels: {instance: n2}
      - targets: ["10.0.0.3:8222"]
        labels: {instance: n3}

  # The `http` addresses of `levee connect`. The rules need this job name, or one like levee-connect-east.
  # - job_name: levee-connect
  #   static_configs:
  #     - targets: ["10.0.0.9:8223"]
