# SPDX-License-Identifier: Apache-2.0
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
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # Tests run the servers of earlier releases.
          persist-credentials: false
      # Python 3.10 gets the oldest vLLM, and 3.12 gets MORI and the newest.
      - uses: actions/setup-python@v6
        with:
          python-version: |
            3.10
            3.12
      - uses: mamba-org/setup-micromamba@v2  # For actionlint.
      - name: Make room for the environments
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      # Tests between hosts make network namespaces, which only root may do.
      - name: Run .ci/run
        run: sudo env "PATH=$PATH" "LD_LIBRARY_PATH=$LD_LIBRARY_PATH" .ci/run
      - uses: actions/upload-artifact@v5
        if: failure()
        with:
          name: logs
          path: .envs/logs
          include-hidden-files: true
