# A primary in the datacenter east, and its standby in west. See docs/guides/standby.md.
# The two clusters cannot reach each other. They share only their CAs, and the volume `backups`, which stands for a
# bucket that survives the loss of east.
name: flotilla-two-datacenters

x-east-node: &east-node
  extends: { file: ../common.yaml, service: node }
  environment: { FLOTILLA_JOIN: "east1:26258,east2:26258,east3:26258", FLOTILLA_LOCALITY: dc=east }
  networks: [east]

x-west-node: &west-node
  extends: { file: ../common.yaml, service: node }
  environment: { FLOTILLA_JOIN: "west1:26258,west2:26258,west3:26258", FLOTILLA_LOCALITY: dc=west }
  networks: [west]

x-east-client: &east-client
  environment: { FLOTILLA_HOST: "east1:26257,east2:26257,east3:26257" }
  networks: [east]

x-west-client: &west-client
  environment: { FLOTILLA_HOST: "west1:26257,west2:26257,west3:26257" }
  networks: [west]

services:
  east1:
    <<: *east-node
    hostname: east1
    volumes: ["east1-data:/var/lib/flotilla", "east1-certs:/certs:ro", "backups:/backups"]
    ports: ["127.0.0.1:26257:26257", "127.0.0.1:${SQL_PORT1:-5432}:5432", "127.0.0.1:26280:26280"]
  east2:
    <<: *east-node
    hostname: east2
    volumes: ["east2-data:/var/lib/flotilla", "east2-certs:/certs:ro", "backups:/backups"]
  east3:
    <<: *east-node
    hostname: east3
    volumes: ["east3-data:/var/lib/flotilla", "east3-certs:/certs:ro", "backups:/backups"]
  west1:
    <<: *west-node
    hostname: west1
    volumes: ["west1-data:/var/lib/flotilla", "west1-certs:/certs:ro", "backups:/backups"]
    ports: ["127.0.0.1:26357:26257", "127.0.0.1:${SQL_PORT2:-5433}:5432", "127.0.0.1:26380:26280"]
  west2:
    <<: *west-node
    hostname: west2
    volumes: ["west2-data:/var/lib/flotilla", "west2-certs:/certs:ro", "backups:/backups"]
  west3:
    <<: *west-node
    hostname: west3
    volumes: ["west3-data:/var/lib/flotilla", "west3-certs:/certs:ro", "backups:/backups"]

  certs:
    extends: { file: ../common.yaml, service: certs }
    volumes:
      - east1-certs:/nodes/east1
      - east2-certs:/nodes/east2
      - east3-certs:/nodes/east3
      - west1-certs:/nodes/west1
      - west2-certs:/nodes/west2
      - west3-certs:/nodes/west3
  # Root owns a new volume, and the nodes write through their group.
  storage:
    extends: { file: ../common.yaml, service: certs }
    entrypoint: [sh, -c]
    command: ["mkdir -p /backups/flotilla && chmod g+w /backups/flotilla"]
    volumes: ["backups:/backups"]
  init-east:
    <<: *east-client
    extends: { file: ../common.yaml, service: init }
  init-west:
    <<: *west-client
    extends: { file: ../common.yaml, service: init }
  initialized:
    image: ${FLOTILLA_IMAGE:-flotilla:local}
    scale: 0
    network_mode: none
    depends_on:
      storage: { condition: service_completed_successfully }
      init-east: { condition: service_completed_successfully }
      init-west: { condition: service_completed_successfully }

  # docker compose run --rm east status
  east:
    <<: *east-client
    extends: { file: ../common.yaml, service: cli }
  west:
    <<: *west-client
    extends: { file: ../common.yaml, service: cli }

networks:
  east:
  west:

volumes:
  backups:
  ca:
  root-certs:
  bench-certs:
  east1-certs:
  east1-data:
  east2-certs:
  east2-data:
  east3-certs:
  east3-data:
  west1-certs:
  west1-data:
  west2-certs:
  west2-data:
  west3-certs:
  west3-data:
