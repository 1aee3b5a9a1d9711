name: Wheels

on:
  push:
    tags: ["v*"]
  schedule:
    - cron: "43 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheel:
    name: Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        # The suite `wheels` also installs the wheel beside each torch, for the Python of the lock files.
        include:
          - {python: "3.10", target: wheel ARGS=--python=3.10}
          - {python: "3.11", target: suite NAME=wheels}
          - {python: "3.12", target: wheel ARGS=--python=3.12}
          - {python: "3.13", target: wheel ARGS=--python=3.13}
          - {python: "3.14", target: wheel ARGS=--python=3.14}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - uses: mamba-org/setup-micromamba@v2
      - run: make ${{ matrix.target }}
      - uses: actions/upload-artifact@v4
        with:
          name: wheel-${{ matrix.python }}
          path: dist/*.whl
