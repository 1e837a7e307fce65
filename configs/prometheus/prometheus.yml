# Scrapes every node of a platform. Write their addresses beside this file: aip metrics --targets > targets.json
# Prometheus reloads that file. The targets are Ray's own exporters: anyone who reaches the port can read it.
global:
  scrape_interval: 10s # Ray exports every 10 s, so a shorter interval shows nothing new.
  evaluation_interval: 10s

rule_files: [rules.yaml]

scrape_configs:
  - job_name: aip
    file_sd_configs:
      - files: [targets.json]
    metric_relabel_configs:
      # Ray's own series, some 1,500 a node, are for Ray's own dashboards. Without this line they are kept.
      - {source_labels: [__name__], regex: ray_aip_.+, action: keep}
      # The names of `aip metrics`, of the dashboards and of the alerts.
      - {source_labels: [__name__], regex: ray_(.+), target_label: __name__, replacement: $1}
      # WorkerId stays: it tells a node agent from the one before it, which is still there for 20 s.
      - {regex: otel_scope_.+|Component|SessionName|Version, action: labeldrop}
