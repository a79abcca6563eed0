# The services that the manifests extend. docs/guides/deploy-compose.md describes the variables.

x-container: &container
  image: ${FLOTILLA_IMAGE:-flotilla:local}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    driver: json-file
    options: { max-size: 20m, max-file: "5" }

x-server: &server
  <<: *container
  restart: unless-stopped
  # On SIGTERM a node transfers its leaderships and finishes its requests. If you set FLOTILLA_DRAIN_CONNECTION_WAIT,
  # add it to this period.
  stop_grace_period: 60s
  depends_on:
    certs: { condition: service_completed_successfully }
  healthcheck:
    test: [CMD, flotilla, ready, --host, "localhost:26257", --timeout, 8s]
    interval: 10s
    timeout: 10s
    # A restarted node is ready only once its replicas have caught up.
    start_period: 10m

x-server-environment: &server-environment
  FLOTILLA_CERTS_DIR: /certs
  FLOTILLA_LISTEN: 0.0.0.0:26257
  FLOTILLA_SQL_LISTEN: 0.0.0.0:5432
  FLOTILLA_ETCD_LISTEN: 0.0.0.0:2379
  FLOTILLA_HTTP: 0.0.0.0:26280

x-admin: &admin
  <<: *container
  mem_limit: 256m
  environment: { FLOTILLA_CERTS_DIR: /certs }
  volumes: ["root-certs:/certs:ro"]

services:
  # Needs a hostname, FLOTILLA_JOIN, and volumes at /var/lib/flotilla and /certs.
  node:
    <<: *server
    entrypoint: [sh, -c]
    command:
      - >-
        exec flotilla start
        --advertise $$HOSTNAME:26257 --peer-advertise $$HOSTNAME:26258 --http-advertise $$HOSTNAME:26280
        --etcd-advertise $$HOSTNAME:2379
    environment:
      <<: *server-environment
      FLOTILLA_PEER_LISTEN: 0.0.0.0:26258
      FLOTILLA_STORE: /var/lib/flotilla/store
      # The default suits a node with a disk of its own. Here all nodes share one.
      FLOTILLA_DISK_RESERVE: ${DISK_RESERVE:-256MiB}
      FLOTILLA_FAULT_MARKER_DIR: /var/lib/flotilla-faults
      FLOTILLA_CLEAR_FAULT: ${CLEAR_FAULT:-}
    # Credentials for backups to S3 or Azure (docs/guides/backup.md).
    #env_file: [/etc/flotilla/backup.env]
    volumes:
      # An anonymous volume, which keeps a node down after a disk fault even if the store's volume cannot be written.
      - /var/lib/flotilla-faults
      # A directory of the host for backups. The user 65532 must own it.
      #- /mnt/backups:/backups
      # The key of encrypted backups. The user 65532 must own it.
      #- /etc/flotilla/backup.key:/backup.key:ro
    # The node derives its memory budget from this limit. There is no CPU limit, because throttling delays heartbeats.
    mem_limit: ${NODE_MEMORY:-1g}
    memswap_limit: ${NODE_MEMORY:-1g}

  # Needs a hostname, FLOTILLA_JOIN, and a volume at /certs.
  gateway:
    <<: *server
    entrypoint: [sh, -c]
    command: ["exec flotilla gateway --advertise $$HOSTNAME:26257 --etcd-advertise $$HOSTNAME:2379"]
    environment: *server-environment
    # An anonymous volume for the SQL statements that spill to disk.
    volumes: [/var/tmp]
    mem_limit: ${GATEWAY_MEMORY:-512m}
    memswap_limit: ${GATEWAY_MEMORY:-512m}

  # The only service that sees the keys of the CAs. Needs each node's certificate volume at /nodes/HOSTNAME.
  certs:
    <<: *container
    # Root owns new volumes. The other services read the keys through this group.
    user: "0:65532"
    network_mode: none
    mem_limit: 256m
    entrypoint: [sh, /certs.sh]
    command: [create]
    environment:
      CERT_HOSTS: ${CERT_HOSTS:-}
    tmpfs: [/tmp]
    # `certs client` prints a private key, which must not reach a log file.
    logging: { driver: none }
    volumes:
      - ./certs.sh:/certs.sh:ro
      - ca:/ca
      - root-certs:/clients/root
      - bench-certs:/clients/bench

  # Waits for the nodes and creates the cluster. Does nothing if it exists. Needs FLOTILLA_HOST, as do `cli` and the
  # two bench services.
  init:
    <<: *admin
    command: [init, --timeout, 10m]
    depends_on:
      certs: { condition: service_completed_successfully }

  # Has no container. `docker compose up --wait` treats the exit of a job as a failure unless a service depends on it.
  initialized:
    <<: *container
    scale: 0
    network_mode: none
    depends_on:
      init: { condition: service_completed_successfully }

  # docker compose run --rm cli status
  cli:
    <<: *admin
    profiles: [cli]
    command: [status]
    # For the history of `flotilla sql`.
    environment: { FLOTILLA_CERTS_DIR: /certs, HOME: /tmp }
    tmpfs: [/tmp]
    # The output contains data.
    logging: { driver: none }

  # Creates the user of `bench`, who can access only the keys of the workloads.
  bench-user:
    <<: *admin
    profiles: [bench]
    entrypoint: [sh, -ec]
    command:
      - |
        flotilla user create bench --if-not-exists
        for prefix in bench/ bench-counter bank/ consistency/ txn/ ycsb/; do
            flotilla grant read,write --prefix $$prefix --to bench
        done

  # docker compose run --rm bench [WORKLOAD OPTIONS...]
  bench:
    <<: *container
    profiles: [bench]
    mem_limit: 1g
    entrypoint: [flotilla-bench]
    command: [kv, --load, --keys, "10000", --duration, 30s]
    environment: { FLOTILLA_CERTS_DIR: /certs, FLOTILLA_USER: bench }
    volumes: ["bench-certs:/certs:ro"]
    depends_on:
      bench-user: { condition: service_completed_successfully }

  # Needs /etc/prometheus/prometheus.yml.
  prometheus:
    <<: *container
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v2.53.3}
    restart: unless-stopped
    # The group that may read the key of the user `metrics`.
    group_add: ["65532"]
    mem_limit: 1g
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus]
    volumes:
      - ../monitoring/alerts.yml:/etc/prometheus/alerts.yml:ro
      - metrics-certs:/certs:ro
      - prometheus-data:/prometheus
    depends_on:
      certs: { condition: service_completed_successfully }
