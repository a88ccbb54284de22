name: Prepare
description: Provides what tests/setup and cross/setup expect of the machine.
runs:
  using: composite
  steps:
    # The setup scripts get Node.js, oras, actionlint and Helm from conda-forge.
    - uses: mamba-org/setup-micromamba@v3
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    # The checkout belongs to the runner's user, but the container runs as root.
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
