name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The binary runs on this Debian and on newer systems.
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag names the version
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      # Only downloads, so that all of a release is compiled from source.
      - uses: actions/cache@v4
        with:
          key: downloads-${{ hashFiles('Cargo.lock', 'deploy/lib/go-tools') }}
          path: |
            /usr/local/cargo/registry/cache
            ~/go/pkg/mod
      - run: deploy/release --output target/files
      - run: deploy/nats-cli
      - run: tests/admin/installed target/files/*.tar.gz
      - run: tests/admin/installed target/files/*.deb
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/files

  draft:
    if: github.ref_type == 'tag'
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft --notes "See deploy/CHANGELOG.md." ./*
        env:
          GH_TOKEN: ${{ github.token }}
