name: Advisories

on:
  schedule:
    - cron: "17 5 * * 1"
  pull_request:
    paths: [Cargo.lock, .cargo/deny.toml]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/cache@v4
        with:
          key: advisories-${{ hashFiles('Cargo.lock', '.ci/lint-dependencies') }}
          path: |
            ~/.cache/levee/deny
            ~/.cargo/registry
      - run: .ci/lint-dependencies advisories
