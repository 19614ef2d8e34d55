# Scrapes a playground on this machine. For another cluster, list each scheduler's port and each store's status port.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - skerry-alerts.yml # The output of `skerry monitoring alerts`.

scrape_configs:
  # One job for each cluster, of any name: the alerts and the dashboard tell clusters apart by their jobs.
  - job_name: skerry
    static_configs:
      - targets: ["127.0.0.1:2379", "127.0.0.1:20180", "127.0.0.1:20181", "127.0.0.1:20182"]
