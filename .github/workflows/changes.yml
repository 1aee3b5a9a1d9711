name: Changes

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: changes-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: make ${{ matrix.targets }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        targets: [lint-new docs, test]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - run: make ${{ matrix.targets }}

  test-all:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      # The tests of network faults create namespaces.
      - run: sudo make test-all
