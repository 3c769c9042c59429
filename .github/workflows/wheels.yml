# Builds the sdist, then wheels from it, and uploads both as artifacts. release.yml publishes them.
name: wheels

on:
  workflow_call:
    inputs:
      group:
        description: Names the artifacts, because a release calls this workflow twice.
        type: string
        required: true
      platforms:
        description: A JSON list of objects, each with a platform of cibuildwheel and its runner.
        type: string
        required: true

permissions: {}

jobs:
  sdist:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version-file: .python-version
      - run: python -m pip install -c requirements/pins.txt --group wheels --group build
      - name: Point the links of the page on PyPI at this repository
        run: python docs/pypi.py "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" "$GITHUB_SHA"
      - run: python -m build --sdist --no-isolation
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: sdist-${{ inputs.group }}
          path: dist/*.tar.gz
          if-no-files-found: error
          overwrite: true # for a repeated job

  wheels:
    name: wheels (${{ matrix.platform }})
    needs: sdist
    runs-on: ${{ matrix.runner }}
    # Windows gets twice the time, because setup.py does not compile in parallel with MSVC.
    timeout-minutes: ${{ startsWith(matrix.platform, 'win') && 240 || 120 }}
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        include: ${{ fromJSON(inputs.platforms) }}
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version-file: .python-version
      - run: python -m pip install -c requirements/pins.txt --group wheels
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: sdist-${{ inputs.group }}
      # cibuildwheel is configured in pyproject.toml. It tests each wheel; if one fails, none is uploaded.
      - run: python -m cibuildwheel --output-dir wheelhouse ./*.tar.gz
        shell: bash
        env:
          CIBW_BUILD: cp31?-${{ matrix.platform }}
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: wheels-${{ inputs.group }}-${{ matrix.platform }}
          path: wheelhouse/*.whl
          if-no-files-found: error
          overwrite: true # for a repeated job
