# Three regions with three nodes and a gateway each, TLS, and Prometheus. See docs/guides/deploy-compose.md.
#
# Each node stands for a datacenter. Each region has a network of its own, and reaches the others only through the
# network `wan`.
name: flotilla

x-join: &join us-node1:26258,eu-node1:26258,asia-node1:26258

# A node in each region. The gateways replace `extends`.
x-us: &us
  extends: { file: ../common.yaml, service: node }
  networks: [us, wan]
x-eu: &eu
  extends: { file: ../common.yaml, service: node }
  networks: [eu, wan]
x-asia: &asia
  extends: { file: ../common.yaml, service: node }
  networks: [asia, wan]

x-client: &client
  networks: [us, eu, asia]
  environment: { FLOTILLA_HOST: "us-gateway:26257,eu-gateway:26257,asia-gateway:26257" }

services:
  us-node1:
    <<: *us
    hostname: us-node1
    environment: { FLOTILLA_JOIN: *join, FLOTILLA_LOCALITY: "region=us,dc=us-1" }
    volumes: ["us-node1-data:/var/lib/flotilla", "us-node1-certs:/certs:ro"]
  us-node2:
    <<: *us
    hostname: us-node2
    environment: { FLOTILLA_JOIN: *join, FLOTILLA_LOCALITY: "region=us,dc=us-2" }
    volumes: ["us-node2-data:/var/lib/flotilla", "us-node2-certs:/certs:ro"]
  us-node3:
    <<: *us
    hostname: us-node3
    environment: { FLOTILLA_JOIN: *join, FLOTILLA_LOCALITY: "region=us,dc=us-3" }
    volumes: ["us-node3-data:/var/lib/flotilla", "us-node3-certs:/certs:ro"]
  us-gateway:
    <<: *us
    extends: { file: ../common.yaml, service: gateway }
    hostname: us-gateway
    environment: { FLOTILLA_JOIN: *join, FLOTILLA_LOCALITY: "region=us" }
    volumes: ["us-gateway-certs:/certs:ro"]
    ports:
      - "127.0.0.1:26257:26257"
      - "127.0.0.1:${SQL_PORT1:-5432}:5432"
      - "127.0.0.1:${ETCD_PORT1:-2379}:2379"
      - "127.0.0.1:26280:26280"

  eu-node1:
    <<: *eu
    hostname: eu-node1
    environment: { FLOTILLA_JOIN: *join, FLOTILLA_LOCALITY: "region=eu,dc=eu-1" }
    volumes: ["eu-node1-data:/var/lib/flotilla", "eu-node1-certs:/certs:ro"]
  eu-node2:
    <<: *eu
    hostname: eu-node2
    environment: { FLOTILLA_JOIN: *join, FLOTILLA_LOCALITY: "region=eu,dc=eu-2" }
    volumes: ["eu-node2-data:/var/lib/flotilla", "eu-node2-certs:/certs:ro"]
  eu-node3:
    <<: *eu
    hostname: eu-node3
    environment: { FLOTILLA_JOIN: *join, FLOTILLA_LOCALITY: "region=eu,dc=eu-3" }
    volumes: ["eu-node3-data:/var/lib/flotilla", "eu-node3-certs:/certs:ro"]
  eu-gateway:
    <<: *eu
    extends: { file: ../common.yaml, service: gateway }
    hostname: eu-gateway
    environment: { FLOTILLA_JOIN: *join, FLOTILLA_LOCALITY: "region=eu" }
    volumes: ["eu-gateway-certs:/certs:ro"]
    ports:
      - "127.0.0.1:26357:26257"
      - "127.0.0.1:${SQL_PORT2:-5433}:5432"
      - "127.0.0.1:${ETCD_PORT2:-22379}:2379"

  asia-node1:
    <<: *asia
    hostname: asia-node1
    environment: { FLOTILLA_JOIN: *join, FLOTILLA_LOCALITY: "region=asia,dc=asia-1" }
    volumes: ["asia-node1-data:/var/lib/flotilla", "asia-node1-certs:/certs:ro"]
  asia-node2:
    <<: *asia
    hostname: asia-node2
    environment: { FLOTILLA_JOIN: *join, FLOTILLA_LOCALITY: "region=asia,dc=asia-2" }
    volumes: ["asia-node2-data:/var/lib/flotilla", "asia-node2-certs:/certs:ro"]
  asia-node3:
    <<: *asia
    hostname: asia-node3
    environment: { FLOTILLA_JOIN: *join, FLOTILLA_LOCALITY: "region=asia,dc=asia-3" }
    volumes: ["asia-node3-data:/var/lib/flotilla", "asia-node3-certs:/certs:ro"]
  asia-gateway:
    <<: *asia
    extends: { file: ../common.yaml, service: gateway }
    hostname: asia-gateway
    environment: { FLOTILLA_JOIN: *join, FLOTILLA_LOCALITY: "region=asia" }
    volumes: ["asia-gateway-certs:/certs:ro"]
    ports:
      - "127.0.0.1:26457:26257"
      - "127.0.0.1:${SQL_PORT3:-5434}:5432"
      - "127.0.0.1:${ETCD_PORT3:-32379}:2379"

  certs:
    extends: { file: ../common.yaml, service: certs }
    volumes:
      - metrics-certs:/clients/metrics
      - us-node1-certs:/nodes/us-node1
      - us-node2-certs:/nodes/us-node2
      - us-node3-certs:/nodes/us-node3
      - us-gateway-certs:/nodes/us-gateway
      - eu-node1-certs:/nodes/eu-node1
      - eu-node2-certs:/nodes/eu-node2
      - eu-node3-certs:/nodes/eu-node3
      - eu-gateway-certs:/nodes/eu-gateway
      - asia-node1-certs:/nodes/asia-node1
      - asia-node2-certs:/nodes/asia-node2
      - asia-node3-certs:/nodes/asia-node3
      - asia-gateway-certs:/nodes/asia-gateway
  init:
    extends: { file: ../common.yaml, service: init }
    networks: [us]
    environment: { FLOTILLA_HOST: "us-node1:26257" }
  initialized:
    extends: { file: ../common.yaml, service: initialized }
  prometheus:
    extends: { file: ../common.yaml, service: prometheus }
    networks: [us, eu, asia]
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
  us:
  eu:
  asia:
  # Internal, so that the published ports belong to the regions' networks and stay open when one is cut off.
  wan: { internal: true }

volumes:
  ca:
  root-certs:
  bench-certs:
  metrics-certs:
  prometheus-data:
  us-node1-certs:
  us-node1-data:
  us-node2-certs:
  us-node2-data:
  us-node3-certs:
  us-node3-data:
  us-gateway-certs:
  eu-node1-certs:
  eu-node1-data:
  eu-node2-certs:
  eu-node2-data:
  eu-node3-certs:
  eu-node3-data:
  eu-gateway-certs:
  asia-node1-certs:
  asia-node1-data:
  asia-node2-certs:
  asia-node2-data:
  asia-node3-certs:
  asia-node3-data:
  asia-gateway-certs:
