# Runs the checks that are too long for each push, and looks for advisories against the locked dependencies.
name: weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  stages:
    strategy:
      fail-fast: false
      matrix:
        stage: [soak, new-seed, break-it, service-bugs, flaky]
    uses: ./.github/workflows/ci.yml
    with:
      stages: ${{ matrix.stage }}

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - run: cargo install --locked --debug cargo-audit
      - run: cargo audit --file Cargo.lock
