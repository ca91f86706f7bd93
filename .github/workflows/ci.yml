# SPDX-License-Identifier: Apache-2.0
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * 0"  # On Sundays, for test-all.
    - cron: "43 5 * * *"  # Daily, for next.
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  # With the event in its name, no push waits for a scheduled run or replaces it.
  group: ${{ github.workflow }}-${{ github.event.schedule || github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-22.04  # It has the libraries of MORI's wheel for Python 3.10.
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # Tests run the servers of earlier releases.
          persist-credentials: false
      # Python 3.10 gets MORI and the oldest vLLM, and 3.14 gets the newest.
      - uses: actions/setup-python@v6
        with:
          python-version: |
            3.10
            3.14
      - uses: mamba-org/setup-micromamba@v2  # For actionlint and SeaweedFS.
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

  test-all:
    if: github.event.schedule == '17 2 * * 0' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-22.04
    timeout-minutes: 350  # It takes up to three hours on two cores. GitHub allows six.
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: |
            3.10
            3.14
      - uses: mamba-org/setup-micromamba@v2  # For SeaweedFS.
      - name: Make room for the environments and all releases of vLLM
        run: >-
          sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup
          /opt/hostedtoolcache/CodeQL
      - name: Install Prometheus for tests/ops
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends prometheus
      - name: Run make test-all
        run: >-
          sudo env "PATH=$PATH" "LD_LIBRARY_PATH=$LD_LIBRARY_PATH" UMBP_REQUIRE_HOSTS=1
          PIP_NO_CACHE_DIR=1 make test-all REQUIRE="mori plain newest"
      - uses: actions/upload-artifact@v5
        if: failure()
        with:
          name: logs
          path: .envs/logs
          include-hidden-files: true

  # umbp refuses a new release of vLLM, so its port must begin on the day of that release.
  next:
    if: github.event.schedule == '43 5 * * *' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-22.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: |
            3.10
            3.14
      - name: Make room for the environments
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - name: Run make next
        run: sudo env "PATH=$PATH" "LD_LIBRARY_PATH=$LD_LIBRARY_PATH" make next
      - uses: actions/upload-artifact@v5
        if: always()  # The verdict also lists what a release that passes has changed.
        with:
          name: next
          path: .envs/logs
          include-hidden-files: true
