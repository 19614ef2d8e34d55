global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - skerry-alerts.yml # The output of `skerry monitoring alerts`.

scrape_configs:
  # One job for each cluster, of any name: the alerts and the dashboard tell clusters apart by their jobs.
  - job_name: skerry
