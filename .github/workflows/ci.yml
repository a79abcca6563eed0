# The checks that every change must pass. Each step is a command that also runs on a developer's machine.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cargo/registry
            ~/.cache/flotilla/target
            ~/.cache/flotilla/rocksdb-*
          key: test-${{ hashFiles('Cargo.lock') }}
      - run: .ci/run

  packaging:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      # A new advisory must not block unrelated changes, so advisories are checked nightly and for a release.
      - run: make deny CHECKS="bans licenses sources"
      - run: make lint-workflows
      - run: make crates
      - run: make wheel
      - run: make docs
