name: Weekly

on:
  schedule:
    - cron: "43 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  all:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.100-bookworm
      # The tests make network namespaces, FUSE mounts and loop devices.
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The upgrade suite builds the latest release from the history.
          fetch-depth: 0
      - uses: ./.github/actions/prepare-tests
      - run: .ci/run --all
      - name: Leave only the dependencies for the caches
        run: cargo clean --workspace && rm -rf ~/.cache/levee/releases
