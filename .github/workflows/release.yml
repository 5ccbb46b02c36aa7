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
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    # The binary runs on this Debian and on newer systems.
    container: rust:1.100-bookworm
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
          name: files-${{ runner.arch }}
          path: target/files

  # The binary that ships has other optimizations and another build of RocksDB than the one that CI tests.
  recovery:
    needs: [ci, build]
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare-tests
      - uses: actions/download-artifact@v4
        with:
          name: files-${{ runner.arch }}
          path: target/files
      - run: tar --extract --file target/files/*.tar.gz --directory target/files --strip-components 1
      - run: LEVEE_SUBJECT="$PWD/target/files/bin/levee" deploy/test --test recovery

  image:
    needs: build
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: files-${{ runner.arch }}
          path: target/files
      - run: docker build --file deploy/container/Containerfile --build-context package=target/files --tag levee .
      - name: Check that a container becomes healthy
        run: |
          docker run --detach --publish 127.0.0.1:8222:8222 levee
          curl --fail --retry 30 --retry-delay 1 --retry-all-errors http://127.0.0.1:8222/healthz
      - name: Save the image for `docker load`
        shell: bash
        run: docker save levee | gzip >"target/$(basename target/files/*.tar.gz .tar.gz).image.tgz"
      - uses: actions/upload-artifact@v4
        with:
          name: image-${{ runner.arch }}
          path: target/*.image.tgz

  draft:
    if: github.ref_type == 'tag'
    needs: [ci, recovery, image]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: "{files,image}-*"
          merge-multiple: true
      # Each architecture has brought a list of its own files.
      - run: sha256sum levee* >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft --notes "See deploy/CHANGELOG.md." ./*
        env:
          GH_TOKEN: ${{ github.token }}
