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
      - targets: [us-node1:26280, us-node2:26280, us-node3:26280]
      - targets: [eu-node1:26280, eu-node2:26280, eu-node3:26280]
      - targets: [asia-node1:26280, asia-node2:26280, asia-node3:26280]

  - job_name: flotilla-gateway
    scheme: https
    tls_config: *tls
    static_configs:
      - targets: [us-gateway:26280, eu-gateway:26280, asia-gateway:26280]
