# This workflow has not yet run on GitHub. The script that it calls also runs on any Debian or Ubuntu machine.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Free disk space for the CUDA build of torch, which the emulated GPU needs
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup
      # As root, the script installs the system packages without which the tests of hubs and firewalls are skipped.
      - name: Run .ci/run
        run: sudo env "PATH=$PATH" PIP_NO_CACHE_DIR=1 .ci/run
