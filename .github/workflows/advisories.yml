name: Advisories

on:
  push:
    branches: [main]
  pull_request:
  # Advisories also appear for dependencies that have not changed.
  schedule:
    - cron: "23 5 * * *"
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # The same version as in tests/setup.
      - uses: mamba-org/setup-micromamba@v3
        with:
          environment-name: advisories
          create-args: cargo-deny=0.19.0
      - run: rustup toolchain install
      # A login shell activates the environment.
      - run: tests/advisories
        shell: bash -el {0}
