name: Toolchain
description: Make GCC 16 and CMake 4.4 the defaults of the runner, also under sudo.

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
    - shell: bash
      run: sudo env "PATH=$PATH" "$GITHUB_ACTION_PATH/install.sh"
