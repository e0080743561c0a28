name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    # The container runs as root, which .ci/run needs to install Chromium and iproute2. The
    # capabilities let the tests create a loopback-only network namespace.
    container:
      image: python:3.11-bookworm
      options: --cap-add SYS_ADMIN --cap-add NET_ADMIN --shm-size 4g
    env:
      ASGRAD_REQUIRE_NAMESPACES: "1" # the tests that need a namespace must not be skipped
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        dependencies: [pinned, lowest]
    steps:
      - uses: actions/checkout@v4
      - run: bash .ci/run ${{ matrix.dependencies }}
