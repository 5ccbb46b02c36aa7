name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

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

  # The binary that ships has other optimizations and another build of RocksDB than the one that CI tests.
  recovery:
    needs: [ci, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare-tests
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: target/files
      - run: tar --extract --file target/files/*.tar.gz --directory target/files --strip-components 1
      - run: LEVEE_SUBJECT="$PWD/target/files/bin/levee" deploy/test --test recovery

  draft:
    if: github.ref_type == 'tag'
    needs: [ci, recovery]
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
