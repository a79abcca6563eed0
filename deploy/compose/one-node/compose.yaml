# One node with TLS, for development. See docs/guides/deploy-compose.md.
name: flotilla-one-node

x-client: &client
  environment: { FLOTILLA_HOST: "node1:26257" }

services:
  node1:
    extends: { file: ../common.yaml, service: node }
    hostname: node1
    volumes: ["node1-data:/var/lib/flotilla", "node1-certs:/certs:ro"]
    ports:
      - "127.0.0.1:26257:26257"
      - "127.0.0.1:${SQL_PORT1:-5432}:5432"
      - "127.0.0.1:${ETCD_PORT1:-2379}:2379"
      - "127.0.0.1:26280:26280"

  certs:
    extends: { file: ../common.yaml, service: certs }
    volumes:
      - node1-certs:/nodes/node1
  init:
    <<: *client
    extends: { file: ../common.yaml, service: init }
  initialized:
    extends: { file: ../common.yaml, service: initialized }
  cli:
    <<: *client
    extends: { file: ../common.yaml, service: cli }
  bench-user:
    <<: *client
    extends: { file: ../common.yaml, service: bench-user }
  bench:
    <<: *client
    extends: { file: ../common.yaml, service: bench }

volumes:
  ca:
  root-certs:
  bench-certs:
  node1-certs:
  node1-data:
