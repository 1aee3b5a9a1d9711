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
  sdist:
    name: Source distribution
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - name: Check that the tag is the version
        if: github.ref_type == 'tag'
        run: |
          version=$(python -c 'import runpy; print(runpy.run_path("papilio/_version.py")["VERSION"])')
          if [[ "$GITHUB_REF_NAME" != "v$version" ]]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but papilio/_version.py says $version"
            exit 1
          fi
      - run: python tools/pypi_page.py "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" "$GITHUB_SHA"
      - run: pip install build twine
      - run: python -m build --sdist
      - run: twine check --strict dist/*
      - uses: actions/upload-artifact@v4
        with:
          name: dist-source
          path: dist/*.tar.gz
          if-no-files-found: error

  wheel:
    name: Python ${{ matrix.python }}
    needs: sdist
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
      - uses: ./.github/actions/toolchain
      - run: python tools/pypi_page.py "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" "$GITHUB_SHA"
      - run: make ${{ matrix.target }}
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.python }}
          path: dist/*manylinux*.whl
          if-no-files-found: error

  # The two jobs that may publish run no code of the repository.
  pypi:
    name: Publish on PyPI
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [sdist, wheel]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: pypi
    permissions:
      id-token: write # for trusted publishing
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: dist-*
          merge-multiple: true
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1

  release:
    name: Publish on GitHub
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [sdist, wheel]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: dist-*
          merge-multiple: true
          path: dist
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          changelog=$GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag \
            --title "Papilio ${GITHUB_REF_NAME#v}" --notes "See the [changelog]($changelog)."
