# `tests/run full` for each push and pull request, each part of `release` every night, and any
# parts on demand. The release workflow calls it for both sets.
name: CI

on:
  push:
    branches: ["**"]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
    inputs:
      parts:
        description: Parts of tests/run, such as "full release" or "fuzz guest"
        default: release
        required: true
  workflow_call:
    inputs:
      tag:
        description: The tag that is released, for which the record of each job is kept
        type: string
        required: true

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # Lists the arguments of .ci/run for each job. Without any, it runs `full`.
  plan:
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: List the parts
        id: list
        shell: bash
        env:
          CHOSEN: ${{ inputs.parts }}
          TAG: ${{ inputs.tag }}
        run: |
          release=$(tests/run --verdicts release | cut -d' ' -f1 | jq --raw-input . | jq --slurp --compact-output .)
          if [ -n "$TAG" ]; then
            parts=$(jq --compact-output '["full"] + .' <<<"$release")
          elif [ "$GITHUB_EVENT_NAME" = schedule ]; then
            parts=$release
          else
            parts=$(jq --null-input --compact-output '[env.CHOSEN // ""]')
          fi
          echo "parts=$parts" >>"$GITHUB_OUTPUT"

  test:
    name: ${{ matrix.parts || 'test' }}
    needs: plan
    strategy:
      # A part that fails must not hide the results of the others.
      fail-fast: false
      matrix:
        parts: ${{ fromJSON(needs.plan.outputs.parts) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      # This pins Rust, so that a new clippy cannot fail an unchanged commit.
      image: rust:1.100.1-bookworm
      # The tests make namespaces and cgroups, and leave orphans for an init to reap.
      options: --privileged --cgroupns=host --init
      # The data of nodes and of dockerd cannot lie on the container's overlay.
      volumes:
        - /tmp
        - /var/tmp
        - /var/cache/skep
        - /lib/modules:/lib/modules:ro
        # A container's own /dev never gets the partitions of a loop device.
        - /dev:/dev
    env:
      XDG_CACHE_HOME: /var/cache
      SKEP_FUZZ_SECONDS: "300"
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build the released commit.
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

      - uses: actions/cache/restore@v5
        id: cache
        with:
          path: |
            /var/cache/skep
            /usr/local/cargo/registry
          key: rust-${{ steps.prepare.outputs.rust }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'cross/build', 'tests/runner/*', 'tests/compat/released/commits.txt') }}
          restore-keys: rust-${{ steps.prepare.outputs.rust }}-

      - name: Run the tests
        shell: bash
        env:
          PARTS: ${{ matrix.parts }}
        run: |
          # The cache may hold those of an earlier run.
          rm -rf /var/cache/skep/target/tests-run/failures
          read -ra parts <<<"$PARTS"
          .ci/run "${parts[@]}"

      - name: Keep the record of the verdicts
        uses: actions/upload-artifact@v6
        if: ${{ inputs.tag }}
        with:
          name: record-${{ matrix.parts }}
          path: target/record
          if-no-files-found: error

      - name: Keep the logs of failed and flaky tests
        uses: actions/upload-artifact@v6
        if: ${{ !cancelled() }}
        with:
          name: failures-${{ strategy.job-index }}
          path: /var/cache/skep/target/tests-run/failures
          if-no-files-found: ignore

      # Only `full` fills the cache, also when it fails: a part of `release` builds too little of
      # what the others need.
      - uses: actions/cache/save@v5
        if: ${{ !cancelled() && matrix.parts == '' && steps.cache.outcome == 'success' && steps.cache.outputs.cache-hit != 'true' }}
        with:
          path: |
            /var/cache/skep
            /usr/local/cargo/registry
          key: ${{ steps.cache.outputs.cache-primary-key }}
