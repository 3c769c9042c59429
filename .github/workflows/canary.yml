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
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: "3.15"
      - run: make canary PYTHON=python

  shuffled:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version-file: .python-version
      - run: make test SHUFFLE=1 PYTHON=python

  mutants:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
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
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: ${{ matrix.python }}
      - run: make sanitize PYTHON=python TIME=600

  uv:
    uses: ./.github/workflows/uv.yml # zizmor: ignore[self-repository]
    with:
      newest: true
    permissions:
      contents: read
