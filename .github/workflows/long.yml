# Runs the suites that tests/long.txt marks as weekly, each in its own job.
name: Long runs

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      suites: ${{ steps.list.outputs.suites }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: list
        run: echo "suites=$(tests/long.sh weekly)" >>"$GITHUB_OUTPUT"
  long:
    needs: list
    name: ${{ matrix.suite }}
    strategy:
      fail-fast: false
      # Leave some runners for pull requests.
      max-parallel: 8
      matrix:
        suite: ${{ fromJSON(needs.list.outputs.suites) }}
    runs-on: ubuntu-24.04
    # The tests create network namespaces and mount file systems. --init reaps the nodes that they kill.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    # This is the most that GitHub allows.
    timeout-minutes: 360
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          # `upgrade` builds the previous release from the history.
          fetch-depth: 0
      # The container's user does not own the checkout.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # The image has Python, but not its venv module.
      - run: apt-get update && apt-get install -y --no-install-recommends python3-venv
      - if: matrix.suite == 'consul' || matrix.suite == 'sentinel'
        uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - name: Install the tools
        run: |
          . tests/e2e/tools.sh
          prepare
          prepare_ci_tools
          echo "$HOME/.cache/kvs/tools/bin" >>"$GITHUB_PATH"
      - run: tests/long.sh ${{ matrix.suite }}
        # Nobody waits for these jobs, so they search for longer than a release's checks do.
        env:
          KVS_CHAOS_ROUNDS: 10
          KVS_FUZZ_SECONDS: 600
          KVS_MUTANTS_SINCE: ""
          KVS_RULES_DEPTH: 6
          KVS_SIM_MINUTES: 60
          KVS_TEST_MINUTES: 10
          KVS_TEST_PERCENT: 100
      - if: failure() && matrix.suite == 'fuzz'
        uses: actions/upload-artifact@v7
        with:
          name: failing-fuzz-inputs
          path: target/fuzz/*/found
