# The weekly checks, which a maintainer also starts before a tag. A release does not wait for them.
#
# `canary` runs the quick tests with the newest versions of all dependencies, to find breaking
# changes early. `shuffled` runs them in a new order, and prints its seed.
# `mutants` checks that the simulator or a test finds each planted bug.
# `sanitize` runs the stress test, on new seeds, and the quick and extra tests under the sanitizers.
# `uv` tests native TLS on the newest builds of uv's interpreters.
# `test-all`, `peers` and `benchmarks` run the other parts of `make test-all` that ci.yml lacks.
name: canary

on:
  schedule:
    - cron: "17 5 * * 1" # Mondays
  workflow_dispatch:

permissions: {}

concurrency:
  group: ${{ github.workflow }}
  cancel-in-progress: true

env:
  BENCH_REQUIRE_TLS: "1" # without a TLS server, benchmarks fail instead of being skipped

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

  test-all:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        part: [test-untimed, test-timed, test-portable, test-lowest]
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          # The lowest declared hiredis does not build on 3.15.
          python-version: ${{ matrix.part == 'test-lowest' && '3.14' || '3.15' }}
      - name: Install the server
        run: |
          sudo apt-get update -qq
          sudo apt-get install -qq redis-server nutcracker nftables
          sudo systemctl stop redis-server
          echo REDLOCK_SERVER=/usr/bin/redis-server >>"$GITHUB_ENV"
      - name: Install Prometheus, for the test of the manual's alerts
        if: matrix.part == 'test-untimed'
        run: |
          sudo apt-get install -qq --no-install-recommends prometheus
          sudo systemctl stop prometheus
      - run: make test-all PARTS="$PART" PYTHON=python SEED=3
        env:
          PART: ${{ matrix.part }}
      - name: Run the tests of partitions and packet loss, which are skipped without the right to make namespaces
        if: matrix.part == 'test-timed'
        run: sudo --preserve-env=REDLOCK_SERVER .venv/bin/python -m pytest -m '' tests/integration/network/test_{partitions,packet_loss}.py

  peers:
    name: the peers' own suites
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version-file: .python-version
      - run: make peer-suites PYTHON=python SEED=3

  benchmarks:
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
      - uses: actions/setup-node@949feb2413d6458794dcd2491c4babbbce0c15c1 # v7.1.0
        with:
          node-version: "26" # as in bench/node/package.json
          package-manager-cache: false
      - name: Install a server with TLS
        run: |
          sudo apt-get update -qq
          sudo apt-get install -qq redis-server
          sudo systemctl stop redis-server
      - run: make test-bench PYTHON=python
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: benchmarks
          path: build/bench
          retention-days: 14
          overwrite: true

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
      - name: Install a server with TLS
        run: |
          sudo apt-get update -qq
          sudo apt-get install -qq redis-server nutcracker nftables
          sudo systemctl stop redis-server
          echo REDLOCK_SERVER=/usr/bin/redis-server >>"$GITHUB_ENV"
      - run: make sanitize PYTHON=python TIME=600

  uv:
    uses: ./.github/workflows/uv.yml # zizmor: ignore[self-repository]
    permissions:
      contents: read
