# Each job runs one make target, so a failure can be reproduced on any Debian machine.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CARGO_INCREMENTAL: "0"
  # In a container, the checkout belongs to another user than the one that runs git.
  GIT_CONFIG_COUNT: "1"
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"

jobs:
  check:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # The image has Debian's Python, which is older than the one in .python-version.
      - uses: astral-sh/setup-uv@v7
      - run: uv python install --default && uv python dir --bin >>"$GITHUB_PATH"
      - run: make check

  # Needs a Debian host with Rust and Python, as root, so it never runs for a pull request.
  test:
    if: vars.KIJABI_TEST_RUNNER != '' && github.event_name != 'pull_request'
    runs-on: ${{ vars.KIJABI_TEST_RUNNER }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make test KIJABI_TEST_ALL=1

  dist:
    if: github.ref_type == 'tag' || github.event_name == 'workflow_dispatch'
    needs: check
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make dist
      - uses: actions/upload-artifact@v6
        with:
          name: packages
          path: dist/
          if-no-files-found: error
