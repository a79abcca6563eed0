global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: flotilla
    scheme: https
    tls_config: &tls
      ca_file: /certs/ca.crt
      cert_file: /certs/client.metrics.crt
      key_file: /certs/client.metrics.key
    static_configs:
      - targets: [dc1-node1:26280, dc1-node2:26280, dc1-node3:26280]
      - targets: [dc2-node1:26280, dc2-node2:26280, dc2-node3:26280]
      - targets: [dc3-node1:26280, dc3-node2:26280, dc3-node3:26280]

  - job_name: flotilla-gateway
    scheme: https
    tls_config: *tls
    static_configs:
      - targets: [dc1-gateway:26280, dc2-gateway:26280, dc3-gateway:26280]
