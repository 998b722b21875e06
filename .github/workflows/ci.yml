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
    name: ${{ matrix.group }}
    strategy:
      fail-fast: false
      matrix:
        # To repeat a job on your machine, run `.ci/run GROUP`.
        group: [tests, lint, clients, deploy, page, simulations, e2e, slow]
    runs-on: ubuntu-24.04
    # The tests create network namespaces and mount file systems. --init reaps the nodes that they kill.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    timeout-minutes: 90
    env:
      CARGO_INCREMENTAL: 0
      # Clippy has a build of its own. All other groups share the cache that `tests` saves.
      CACHE: ci-${{ matrix.group == 'lint' && 'lint' || 'tests' }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # The image has Python, but not its venv module.
      - run: apt-get update && apt-get install -y --no-install-recommends python3-venv
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      # actionlint and cargo-deny come from conda-forge.
      - if: matrix.group == 'lint'
        uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - id: cache
        uses: actions/cache/restore@v6
        with:
          path: |
            ~/.cache/kvs
            ~/.cache/ccache
          key: ${{ env.CACHE }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'tests/e2e/tools.sh', '.github/workflows/ci.yml') }}
          restore-keys: ${{ env.CACHE }}-
      - run: .ci/run ${{ matrix.group }}
      - if: (matrix.group == 'tests' || matrix.group == 'lint') && steps.cache.outputs.cache-hit != 'true'
        uses: actions/cache/save@v6
        with:
          path: |
            ~/.cache/kvs
            ~/.cache/ccache
          key: ${{ steps.cache.outputs.cache-primary-key }}
