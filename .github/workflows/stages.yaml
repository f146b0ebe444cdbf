# SPDX-License-Identifier: Apache-2.0
# The stages of .ci/full that a release needs. They also run weekly, because advisories appear without a commit.
name: stages
on:
  workflow_call:
  workflow_dispatch:
  schedule: [{cron: "17 3 * * 1"}]
permissions:
  contents: read
jobs:
  stage:
    name: ${{ matrix.stage }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.minutes }}
    strategy:
      fail-fast: false
      matrix:
        include:
        - {stage: advisories, minutes: 15, cache: ""}
        - {stage: conformance, minutes: 90, cache: test}
        - {stage: kind, minutes: 60, cache: dev}
        - {stage: upgrade, minutes: 120, cache: test}
    env:
      STAGE: ${{ matrix.stage }}
    steps:
    - uses: actions/checkout@v4
      with: {fetch-depth: 0, persist-credentials: false}
    - uses: ./.github/actions/prepare
      with:
        cache: ${{ matrix.cache }}
    - if: matrix.stage == 'upgrade'
      uses: actions/cache@v4
      with:
        path: ~/.cache/culvert/released
        key: released-${{ hashFiles('.ci/full') }}
        restore-keys: released-
    - uses: ./.github/actions/as-root
      with:
        run: CARGO_TARGET_DIR=$PWD/target .ci/full "$STAGE"
