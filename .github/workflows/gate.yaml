# SPDX-License-Identifier: Apache-2.0
name: gate
on:
  push: {branches: [main]}
  pull_request:
  workflow_call:
permissions:
  contents: read
jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
    - uses: actions/checkout@v4
      with: {fetch-depth: 0, persist-credentials: false}
    - uses: ./.github/actions/prepare
      with: {cache: test}
    - uses: ./.github/actions/as-root
      with: {run: .ci/run}
