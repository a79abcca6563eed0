# The long suites of docs/design/testing.md, one make target per job.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suite:
    name: ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        target:
          - deny
          - sim
          - explore
          - models
          - fuzz
          - random-sql
          - test-scenarios
          - soak MINUTES=60
          - e2e
          - e2e-abuse
          - e2e-apps
          - e2e-backup
          - e2e-standby
          - sim-standby SEEDS=200
          - e2e-replication
          - sim-replication SEEDS=200
          - e2e-console
          - e2e-coordination
          - e2e-differential
          - e2e-etcd
          - e2e-incidents
          - e2e-isolation
          - e2e-large
          # The default size needs more disk space than a hosted runner has.
          - e2e-lifecycle ARGS="--size 256MiB"
          - e2e-merges
          - e2e-follow-load
          - e2e-monitoring
          - e2e-placement
          - e2e-python
          - e2e-recover
          - e2e-regions
          - e2e-sql
          - e2e-tutorial
        include:
          - { target: e2e-compose, root: true }
          - { target: e2e-kubernetes, root: true }
          - { target: e2e-systemd, root: true }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - if: ${{ !matrix.root }}
        run: make ${{ matrix.target }}
      - if: ${{ matrix.root }}
        run: sudo env "PATH=$PATH" "HOME=$HOME" make ${{ matrix.target }}
