# Three datacenters with three nodes and a gateway each, TLS, and Prometheus. See docs/guides/deploy-compose.md.
#
# Each datacenter has a network of its own, and reaches the others only through the network `wan`. The variables DC1,
# DC2 and DC3 name the datacenters.
name: flotilla

x-join: &join dc1-node1:26258,dc2-node1:26258,dc3-node1:26258

# A node in each datacenter. The gateways replace `extends`.
x-dc1: &dc1
  extends: { file: ../common.yaml, service: node }
  networks: [dc1, wan]
  environment: { FLOTILLA_JOIN: *join, FLOTILLA_LOCALITY: "dc=${DC1:-east}" }
x-dc2: &dc2
  extends: { file: ../common.yaml, service: node }
  networks: [dc2, wan]
  environment: { FLOTILLA_JOIN: *join, FLOTILLA_LOCALITY: "dc=${DC2:-central}" }
x-dc3: &dc3
  extends: { file: ../common.yaml, service: node }
  networks: [dc3, wan]
  environment: { FLOTILLA_JOIN: *join, FLOTILLA_LOCALITY: "dc=${DC3:-west}" }

x-client: &client
  networks: [dc1, dc2, dc3]
  environment: { FLOTILLA_HOST: "dc1-gateway:26257,dc2-gateway:26257,dc3-gateway:26257" }

services:
  dc1-node1:
    <<: *dc1
    hostname: dc1-node1
    volumes: ["dc1-node1-data:/var/lib/flotilla", "dc1-node1-certs:/certs:ro"]
  dc1-node2:
    <<: *dc1
    hostname: dc1-node2
    volumes: ["dc1-node2-data:/var/lib/flotilla", "dc1-node2-certs:/certs:ro"]
  dc1-node3:
    <<: *dc1
    hostname: dc1-node3
    volumes: ["dc1-node3-data:/var/lib/flotilla", "dc1-node3-certs:/certs:ro"]
  dc1-gateway:
    <<: *dc1
    extends: { file: ../common.yaml, service: gateway }
    hostname: dc1-gateway
    volumes: ["dc1-gateway-certs:/certs:ro"]
    ports: ["127.0.0.1:26257:26257", "127.0.0.1:${SQL_PORT1:-5432}:5432", "127.0.0.1:26280:26280"]

  dc2-node1:
    <<: *dc2
    hostname: dc2-node1
    volumes: ["dc2-node1-data:/var/lib/flotilla", "dc2-node1-certs:/certs:ro"]
  dc2-node2:
    <<: *dc2
    hostname: dc2-node2
    volumes: ["dc2-node2-data:/var/lib/flotilla", "dc2-node2-certs:/certs:ro"]
  dc2-node3:
    <<: *dc2
    hostname: dc2-node3
    volumes: ["dc2-node3-data:/var/lib/flotilla", "dc2-node3-certs:/certs:ro"]
  dc2-gateway:
    <<: *dc2
    extends: { file: ../common.yaml, service: gateway }
    hostname: dc2-gateway
    volumes: ["dc2-gateway-certs:/certs:ro"]
    ports: ["127.0.0.1:26357:26257", "127.0.0.1:${SQL_PORT2:-5433}:5432"]

  dc3-node1:
    <<: *dc3
    hostname: dc3-node1
    volumes: ["dc3-node1-data:/var/lib/flotilla", "dc3-node1-certs:/certs:ro"]
  dc3-node2:
    <<: *dc3
    hostname: dc3-node2
    volumes: ["dc3-node2-data:/var/lib/flotilla", "dc3-node2-certs:/certs:ro"]
  dc3-node3:
    <<: *dc3
    hostname: dc3-node3
    volumes: ["dc3-node3-data:/var/lib/flotilla", "dc3-node3-certs:/certs:ro"]
  dc3-gateway:
    <<: *dc3
    extends: { file: ../common.yaml, service: gateway }
    hostname: dc3-gateway
    volumes: ["dc3-gateway-certs:/certs:ro"]
    ports: ["127.0.0.1:26457:26257", "127.0.0.1:${SQL_PORT3:-5434}:5432"]

  certs:
    extends: { file: ../common.yaml, service: certs }
    volumes:
      - metrics-certs:/clients/metrics
      - dc1-node1-certs:/nodes/dc1-node1
      - dc1-node2-certs:/nodes/dc1-node2
      - dc1-node3-certs:/nodes/dc1-node3
      - dc1-gateway-certs:/nodes/dc1-gateway
      - dc2-node1-certs:/nodes/dc2-node1
      - dc2-node2-certs:/nodes/dc2-node2
      - dc2-node3-certs:/nodes/dc2-node3
      - dc2-gateway-certs:/nodes/dc2-gateway
      - dc3-node1-certs:/nodes/dc3-node1
      - dc3-node2-certs:/nodes/dc3-node2
      - dc3-node3-certs:/nodes/dc3-node3
      - dc3-gateway-certs:/nodes/dc3-gateway
  init:
    extends: { file: ../common.yaml, service: init }
    networks: [dc1]
    environment: { FLOTILLA_HOST: "dc1-node1:26257" }
  initialized:
    extends: { file: ../common.yaml, service: initialized }
  prometheus:
    extends: { file: ../common.yaml, service: prometheus }
    networks: [dc1, dc2, dc3]
    volumes: ["./prometheus.yml:/etc/prometheus/prometheus.yml:ro"]
    ports: ["127.0.0.1:9090:9090"]
  cli:
    <<: *client
    extends: { file: ../common.yaml, service: cli }
  bench-user:
    <<: *client
    extends: { file: ../common.yaml, service: bench-user }
  bench:
    <<: *client
    extends: { file: ../common.yaml, service: bench }

networks:
  dc1:
  dc2:
  dc3:
  # Internal, so that the published ports belong to the datacenters' networks and stay open when one is cut off.
  wan: { internal: true }

volumes:
  ca:
  root-certs:
  bench-certs:
  metrics-certs:
  prometheus-data:
  dc1-node1-certs:
  dc1-node1-data:
  dc1-node2-certs:
  dc1-node2-data:
  dc1-node3-certs:
  dc1-node3-data:
  dc1-gateway-certs:
  dc2-node1-certs:
  dc2-node1-data:
  dc2-node2-certs:
  dc2-node2-data:
  dc2-node3-certs:
  dc2-node3-data:
  dc2-gateway-certs:
  dc3-node1-certs:
  dc3-node1-data:
  dc3-node2-certs:
  dc3-node2-data:
  dc3-node3-certs:
  dc3-node3-data:
  dc3-gateway-certs:
