# Builds and tests the release files, and keeps them as an artifact of the run. It publishes nothing.
name: Release files

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - name: Check that the tag names the version
        if: github.ref_type == 'tag'
        run: diff <(echo "$GITHUB_REF_NAME") <(echo "v$(deploy/release/version)")
      - run: make deny crates
      - run: sudo env "PATH=$PATH" "HOME=$HOME" make e2e-release
      - uses: actions/upload-artifact@v4
        with:
          name: flotilla-release
          path: bin/release/
          if-no-files-found: error
