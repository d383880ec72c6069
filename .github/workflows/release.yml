# For a tag, runs all tests, builds the six targets and attaches their packages to the tag's release.
# Every step is .ci/run or cross/release, which also run on any Debian machine.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  # The checkout belongs to the runner's user, and the packages take their time from git.
  GIT_CONFIG_COUNT: "1"
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"

jobs:
  test:
    uses: ./.github/workflows/ci.yml
    with:
      tag: ${{ github.ref_name }}

  # A job for each target, because one takes about 25 minutes on two cores.
  build:
    strategy:
      matrix:
        target: [aarch64, armv7, x86_64, windows-x86_64, macos-aarch64, macos-x86_64]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Build
        env:
          TARGET: ${{ matrix.target }}
        run: cross/release build "$GITHUB_REF_NAME" "$TARGET"

      - uses: actions/upload-artifact@v6
        with:
          name: binary-${{ matrix.target }}
          path: target/dist/skep-*
          if-no-files-found: error

  # Apart from publishing, so that nothing from PyPI or crates.io runs where a token may write.
  pack:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: actions/download-artifact@v7
        with:
          pattern: binary-*
          merge-multiple: true
          path: target/dist

      - name: Pack
        run: cross/release pack "$GITHUB_REF_NAME"

      - uses: actions/upload-artifact@v6
        with:
          name: downloads
          path: target/dist/release
          if-no-files-found: error

  publish:
    needs: [test, pack]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: actions/download-artifact@v7
        with:
          name: downloads
          path: target/dist/release

      - uses: actions/download-artifact@v7
        with:
          pattern: record-*
          merge-multiple: true
          path: target/record

      - name: Publish
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
        run: cross/release publish "$GITHUB_REF_NAME"
