name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  linux:
    name: ${{ matrix.command }} on ${{ matrix.os }}, Python ${{ matrix.python }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        include:
          - {command: .ci/nightly, os: ubuntu-24.04, python: "3.11"}
          - {command: .ci/run, os: ubuntu-24.04, python: "3.13"}
          - {command: .ci/run, os: ubuntu-24.04, python: "3.14"}
          - {command: .ci/run, os: ubuntu-24.04-arm, python: "3.12"}
    steps:
      - uses: actions/checkout@v5
        with: {fetch-depth: 0, persist-credentials: false}
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - name: Allow the user namespaces of sandboxes
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: ${{ matrix.command }}

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: actions/setup-python@v6
        with: {python-version: "3.12"}
      # The other tests need Linux.
      - run: scripts/test tests/base/test_system.py tests/ray/test_ray_macos.py
      - run: scripts/aip submit examples/hello/plan.yaml && scripts/aip down
