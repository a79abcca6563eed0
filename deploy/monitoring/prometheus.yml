# An example configuration of Prometheus for a secure cluster; see docs/guides/monitoring.md.
#
# Replace the targets with the --http addresses of your nodes and gateways. Their host names must be in the node
# certificates. Relative paths start at the directory of this file. Create the client certificate with:
#
#   flotilla cert create-client --ca-dir CA_DIR --certs-dir certs metrics
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: flotilla
    scheme: https
    tls_config: &tls
      ca_file: certs/ca.crt
      cert_file: certs/client.metrics.crt
      key_file: certs/client.metrics.key
    static_configs:
      - targets: [node1.example.com:26280, node2.example.com:26280, node3.example.com:26280]

  - job_name: flotilla-gateway
    scheme: https
    tls_config: *tls
    static_configs:
      - targets: [gateway1.example.com:26280]
