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
        target:
          - test-nightly
          - lint
          - cuda
          - demo-open
          - suite NAME=asan
          - suite NAME=tsan
          - suite NAME=fuzz
          - suite NAME=chaos
          - suite NAME=bounds
          - suite NAME=trainings
          - suite NAME=programs
          - suite NAME=replicas
          - suite NAME=pools
          - suite NAME=soak-sim
          - suite NAME=mutants
          - suite NAME=wan-tests
          - suite NAME=replay-soak
          - suite NAME=sim-miners
          - suite NAME=honest-pay
          - suite NAME=cheats
          - suite NAME=harmful-miners
          - suite NAME=conformance
          - suite NAME=frameworks
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: ./.github/actions/toolchain
      - if: matrix.target == 'suite NAME=fuzz'
        run: |
          curl -fsSL https://apt.llvm.org/llvm.sh | sudo bash -s 22
          sudo apt-get install -y libclang-rt-22-dev
      # Several suites create network namespaces.
      - run: sudo make ${{ matrix.target }}

  oldest-torch:
    name: make test with the oldest supported torch
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/toolchain
      - run: sudo env TORCH=2.11 make test

  clusters:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/toolchain
      - run: sudo make suite NAME=clusters-setup
      - run: sudo env "PATH=$PATH" make suite NAME=clusters
