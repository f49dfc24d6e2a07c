# An example for Prometheus. Each target is the metrics_listen of a process. The alert rules rely on the names of the jobs.
# For several clusters, repeat the targets with another label `cluster`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: spline-mds
    static_configs:
      - targets: ["host1:9701", "host2:9701", "host3:9701"]
        labels: {cluster: main}
  - job_name: spline-chunkserver
    static_configs:
      - targets: ["host1:9800", "host2:9800", "host3:9800"]
        labels: {cluster: main}
  - job_name: spline-gateway
    static_configs:
      - targets: ["host1:9710", "host2:9710", "host3:9710"]
        labels: {cluster: main}
  - job_name: spline-worker
    static_configs:
      - targets: ["host1:9720"]
        labels: {cluster: main}
  - job_name: spline-fileserver
    static_configs:
      - targets: ["host1:9730", "host2:9730", "host3:9730"]
        labels: {cluster: main}
  # Optional: only the alert SplineExportWithoutGateway needs it.
  - job_name: spline-nebd
    static_configs:
      - targets: ["host1:9711"]
        labels: {cluster: main}
