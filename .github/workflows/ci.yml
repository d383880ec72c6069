# The gate for each push and pull request, and any parts of tests/run on demand.
name: CI

on:
  push:
    branches: ["**"]
  pull_request:
  workflow_dispatch:
    inputs:
      parts:
        description: Parts of tests/run, such as "all" or "fuzz guest"
        default: all
        required: true

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      # This pins Rust, so that a new clippy cannot fail an unchanged commit.
      image: rust:1.95.0-bookworm
      # The tests make namespaces and cgroups, and leave orphans for an init to reap.
      options: --privileged --cgroupns=host --init
      # The data of nodes and of dockerd cannot lie on the container's overlay.
      volumes:
        - /tmp
        - /var/tmp
        - /var/cache/skep
        - /lib/modules:/lib/modules:ro
    env:
      XDG_CACHE_HOME: /var/cache
      # Incremental data would not fit into the cache.
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build released commits.
          fetch-depth: 0
          persist-credentials: false

      - name: Prepare the container
        id: prepare
        run: |
          # The checkout belongs to the runner's user.
          git config --system --add safe.directory '*'
          # A cache that was saved with zstd is found only with zstd.
          cross/packages zstd
          echo "rust=$(rustc --version | cut -d' ' -f2)" >>"$GITHUB_OUTPUT"

      - uses: actions/cache@v4
        with:
          path: |
            /var/cache/skep
            /usr/local/cargo/registry
          key: rust-${{ steps.prepare.outputs.rust }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'cross/build', 'tests/run') }}
          restore-keys: rust-${{ steps.prepare.outputs.rust }}-

      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none

      - name: Run the gate
        if: github.event_name != 'workflow_dispatch'
        run: .ci/run

      # Through .ci/run too, for its cached target directory.
      - name: Run the chosen parts
        if: github.event_name == 'workflow_dispatch'
        shell: bash
        env:
          PARTS: ${{ inputs.parts }}
        run: |
          read -ra parts <<<"$PARTS"
          .ci/run "${parts[@]}"
