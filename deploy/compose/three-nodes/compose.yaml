# Three nodes with TLS. See docs/guides/deploy-compose.md.
name: flotilla-three-nodes

x-node: &node
  extends: { file: ../common.yaml, service: node }
  environment: { FLOTILLA_JOIN: "node1:26258,node2:26258,node3:26258" }

x-client: &client
  environment: { FLOTILLA_HOST: "node1:26257,node2:26257,node3:26257" }

services:
  node1:
    <<: *node
    hostname: node1
    volumes: ["node1-data:/var/lib/flotilla", "node1-certs:/certs:ro"]
    ports:
      - "127.0.0.1:26257:26257"
      - "127.0.0.1:${SQL_PORT1:-5432}:5432"
      - "127.0.0.1:${ETCD_PORT1:-2379}:2379"
      - "127.0.0.1:26280:26280"
  node2:
    <<: *node
    hostname: node2
    volumes: ["node2-data:/var/lib/flotilla", "node2-certs:/certs:ro"]
    ports:
      - "127.0.0.1:26357:26257"
      - "127.0.0.1:${SQL_PORT2:-5433}:5432"
      - "127.0.0.1:${ETCD_PORT2:-22379}:2379"
  node3:
    <<: *node
    hostname: node3
    volumes: ["node3-data:/var/lib/flotilla", "node3-certs:/certs:ro"]
    ports:
      - "127.0.0.1:26457:26257"
      - "127.0.0.1:${SQL_PORT3:-5434}:5432"
      - "127.0.0.1:${ETCD_PORT3:-32379}:2379"

  certs:
    extends: { file: ../common.yaml, service: certs }
    volumes:
      - node1-certs:/nodes/node1
      - node2-certs:/nodes/node2
      - node3-certs:/nodes/node3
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
  node2-certs:
  node2-data:
  node3-certs:
  node3-data:
