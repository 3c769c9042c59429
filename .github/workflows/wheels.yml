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
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version-file: .python-version
      - run: python -m pip install -c requirements/pins.txt --group wheels --group build
      - name: Point the links of the page on PyPI at this repository
        run: python docs/pypi.py "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" "$GITHUB_SHA"
      - run: python -m build --sdist --no-isolation
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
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
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version-file: .python-version
      - run: python -m pip install -c requirements/pins.txt --group wheels
      - uses: actions/download-artifact@9000827ccba6bdab643e8b6fd33ac0654aef8333 # v8.0.2
        with:
          name: sdist-${{ inputs.group }}
      # cibuildwheel is configured in pyproject.toml. It tests each wheel; if one fails, none is uploaded.
      - run: python -m cibuildwheel --output-dir wheelhouse ./*.tar.gz
        shell: bash
        env:
          CIBW_BUILD: cp31?-${{ matrix.platform }}
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: wheels-${{ inputs.group }}-${{ matrix.platform }}
          path: wheelhouse/*.whl
          if-no-files-found: error
          overwrite: true # for a repeated job
