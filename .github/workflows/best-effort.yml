# Builds and tests the wheels for macOS and Windows. They are not in ci.yml, because any failed job
# of a called workflow fails the calling job, and that would block a release.
name: best effort

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
  workflow_dispatch:

permissions: {}

concurrency:
  # The prefix keeps this group apart from that of a calling workflow, as in ci.yml.
  group: best-effort-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  wheels:
    uses: ./.github/workflows/wheels.yml # zizmor: ignore[self-repository]
    with:
      group: best-effort
      # The runner for Intel Macs is announced only until August 2027.
      platforms: >-
        [{"platform": "macosx_x86_64", "runner": "macos-15-intel"},
        {"platform": "macosx_arm64", "runner": "macos-15"},
        {"platform": "win_amd64", "runner": "windows-2025"}]
    permissions:
      contents: read
