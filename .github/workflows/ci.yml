# Runs the default stages of .ci/run. A manual run or another workflow can name other stages.
name: ci

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
    inputs:
      stages:
        description: Stages, separated by spaces
  workflow_call:
    inputs:
      stages:
        type: string

permissions:
  contents: read

concurrency:
  group: ci-${{ github.event_name }}-${{ github.ref }}-${{ inputs.stages }}
  cancel-in-progress: true

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      # The stages install Debian 12 packages. A fixed Rust version keeps new lints from failing old commits.
      image: rust:1.100-bookworm
      # The tests create namespaces and mount loop devices.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
        # The upgrade tests build an earlier commit.
        with: { persist-credentials: false, fetch-depth: 0 }
      - uses: actions/setup-node@v7
        with: { node-version: 26 }
      - uses: mamba-org/setup-micromamba@v3
        with: { init-shell: none }
      - run: apt-get update && apt-get install -y --no-install-recommends python3-pip python3-venv
      - run: rustup component add clippy rustfmt
      # Keeps the compiled dependencies, but not Berth's own crates.
      - uses: Swatinem/rust-cache@v2
        with: { save-if: "${{ github.ref == 'refs/heads/main' }}" }
      # Keeps the SDKs, linters and servers that the stages install.
      - uses: actions/cache@v6
        with:
          path: |
            ~/.cache/berth-sdks
            ~/.cache/berth-azurite
          key: tools-${{ hashFiles('**/requirements.txt', '**/package.json', 'tests/sdk/common.sh', '.ci/blob') }}
      # The runner's user owns the checkout, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: echo "$STAGES" | xargs .ci/run
        env:
          STAGES: ${{ inputs.stages }}
