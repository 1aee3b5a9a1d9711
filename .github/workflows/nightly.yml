name: Nightly suites

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suite:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        target: [lint, chaos, bounds, trainings, programs, wan-tests, demo-open, frameworks, asan, tsan]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      # Several suites create network namespaces.
      - run: sudo make ${{ matrix.target }}

  clusters:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo env "PATH=$PATH" make clusters-setup clusters
