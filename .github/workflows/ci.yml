name: CI

on:
  pull_request:
  # Pull requests start from the cache that these runs leave.
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    # The tests create network namespaces and mount file systems. --init reaps the nodes that they kill.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    timeout-minutes: 90
    env:
      CARGO_INCREMENTAL: 0
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/kvs
            ~/.cache/ccache
          key: ci-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'tests/e2e/tools.sh', '.github/workflows/ci.yml') }}
          restore-keys: ci-
      - run: .ci/run
