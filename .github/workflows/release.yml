# Builds a release for a version tag, and attaches its files to a draft release.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    # The binary may need the glibc that it was built with, so this image sets the oldest supported system.
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - uses: actions/setup-node@v7
        with: { node-version: 26 }
      - uses: actions/setup-dotnet@v5
        with: { dotnet-version: 10.0.x }
      - uses: azure/setup-helm@v5
      - run: apt-get update && apt-get install -y --no-install-recommends default-jdk-headless libgoogle-gson-java python3-pip
      - run: cargo install --locked --debug cargo-bundle-licenses
      # The runner's user owns the checkout, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: deploy/release --tag "$GITHUB_REF_NAME" target/dist
      - uses: actions/upload-artifact@v7
        with: { name: dist, path: target/dist }

  upload:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with: { name: dist, path: dist }
      - run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --title "Berth ${GITHUB_REF_NAME#v}" --notes "See CHANGELOG.md."
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
