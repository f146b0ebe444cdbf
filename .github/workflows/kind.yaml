# SPDX-License-Identifier: Apache-2.0
# Tests the mesh on kind clusters, installed with kustomize and with Helm. The required checks are in .ci/run.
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
    # docker, kind, kubectl, helm and Rust are preinstalled on the runner.
    - run: e2e/kind/run ${{ matrix.by }}
