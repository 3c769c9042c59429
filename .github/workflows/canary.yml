# The weekly checks. `canary` runs the quick tests with the newest versions of all dependencies, to
# find breaking changes early. `shuffled` runs them in a new order, and prints its seed.
# `mutants` checks that the simulator or a test finds each planted bug.
# `sanitize` runs the stress test, on new seeds, and the quick and extra tests under the sanitizers.
# `uv` tests native TLS on the newest builds of uv's interpreters.
name: canary

on:
  schedule:
    - cron: "17 5 * * 1" # Mondays
  workflow_dispatch:

permissions: {}

concurrency:
  group: ${{ github.workflow }}
  cancel-in-progress: true

jobs:
  canary:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version: "3.15"
      - run: make canary PYTHON=python

  shuffled:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version-file: .python-version
      - run: make test SHUFFLE=1 PYTHON=python

  mutants:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version-file: .python-version
      - name: Install a server with TLS, because a skipped test finds no bug
        run: |
          sudo apt-get update -qq
          sudo apt-get install -qq redis-server
          sudo systemctl stop redis-server
          echo REDLOCK_SERVER=/usr/bin/redis-server >>"$GITHUB_ENV"
      - run: make mutants PYTHON=python

  sanitize:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version: ${{ matrix.python }}
      - run: make sanitize PYTHON=python TIME=600

  uv:
    uses: ./.github/workflows/uv.yml # zizmor: ignore[self-repository]
    with:
      newest: true
    permissions:
      contents: read
