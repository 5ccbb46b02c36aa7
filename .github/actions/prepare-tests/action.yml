name: Prepare the tests
description: Sets up the Rust container for deploy/test, with the dependencies that an earlier run has built and installed.

inputs:
  cache:
    description: The name of the caches. The lints have their own, because they check the dependencies instead of compiling them.
    default: tests

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
    - id: toolchain
      shell: bash
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        rustup component add clippy rustfmt
        echo "version=$(rustc --version | cut -d ' ' -f 2)" >>"$GITHUB_OUTPUT"
        # Outside the build directory, because the two change at different times.
        echo "CARGO_TARGET_DIR=$HOME/target" >>"$GITHUB_ENV"
    - uses: actions/cache@v4
      with:
        key: crates-${{ inputs.cache }}-${{ runner.arch }}-${{ steps.toolchain.outputs.version }}-${{ hashFiles('Cargo.*', '.cargo/config.toml', 'deploy/lib/environment') }}
        path: |
          /usr/local/cargo/registry
          ~/target/debug
    - uses: actions/cache@v4
      with:
        key: tools-${{ inputs.cache }}-${{ runner.arch }}-${{ hashFiles('.ci/*', 'deploy/test', 'deploy/lib/*', '**/requirements.txt', '**/go.sum', '**/pom.xml', '**/package-lock.json') }}
        path: |
          ~/.cache/go-build
          ~/.cache/levee
          ~/.npm
          ~/go/pkg/mod
