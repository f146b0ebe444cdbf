# SPDX-License-Identifier: Apache-2.0
# Tests the mesh on kind clusters, installed with `ambient install` and with Helm. The required checks are in .ci/run.
name: kind
on:
  workflow_dispatch:
  schedule: [{cron: "17 3 * * 1"}]
permissions:
  contents: read
jobs:
  kind:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        by: ["", "--helm"]
    steps:
    - uses: actions/checkout@v4
    - uses: ./.github/actions/prepare
    # docker, kind, kubectl and helm are preinstalled on the runner.
    - run: e2e/kind/run ${{ matrix.by }}
