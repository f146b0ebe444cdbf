# SPDX-License-Identifier: Apache-2.0
# Builds, pushes and signs a release, and attaches its files to a draft. docs/development.md has the steps and the secrets.
name: release
on:
  push: {tags: ["v*"]}
  workflow_dispatch:
    inputs:
      registry:
        description: The registry and path for the images and the chart. By default the variable REGISTRY
        type: string
permissions:
  contents: read
env:
  REGISTRY: ${{ inputs.registry || vars.REGISTRY }}
jobs:
  gate:
    uses: ./.github/workflows/gate.yaml

  stages:
    uses: ./.github/workflows/stages.yaml

  inputs:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    outputs:
      version: ${{ steps.inputs.outputs.version }}
    steps:
    - uses: actions/checkout@v4
      with: {fetch-depth: 0, persist-credentials: false}
    - id: inputs
      run: |
        : "${REGISTRY:?set the input registry or the variable REGISTRY}"
        version=$(scripts/version)
        if [ "$GITHUB_REF_TYPE" = tag ] && [ "$GITHUB_REF_NAME" != "v$version" ]; then
          echo "the tag $GITHUB_REF_NAME is not the version of Cargo.toml" >&2
          exit 1
        fi
        echo "version=$version" >>"$GITHUB_OUTPUT"
        cp -rL "$(scripts/tools gateway-api)/gateway-api" gateway-api
    - uses: actions/upload-artifact@v4
      with: {name: gateway-api, path: gateway-api}

  macos:
    needs: inputs
    runs-on: macos-15
    timeout-minutes: 90
    env:
      CULVERT_VERSION: ${{ needs.inputs.outputs.version }}
      CULVERT_GATEWAY_API: ${{ github.workspace }}/gateway-api
    steps:
    - uses: actions/checkout@v4
      with: {persist-credentials: false}
    - uses: ./.github/actions/prepare
    - uses: actions/download-artifact@v4
      with: {name: gateway-api, path: gateway-api}
    - run: |
        for machine in arm64 x86_64; do
          target=${machine/arm64/aarch64}-apple-darwin
          rustup target add "$target"
          CULVERT_REGISTRY=$REGISTRY cargo build --locked --release --package ambient --target "$target"
          mkdir -p "prebuilt/darwin-$machine"
          cp "target/$target/release/ambient" "prebuilt/darwin-$machine"
        done
        prebuilt/darwin-arm64/ambient install --dry-run=client | grep -F "$REGISTRY/culvert/ztunnel:$CULVERT_VERSION"
    - uses: actions/upload-artifact@v4
      with: {name: prebuilt-macos, path: prebuilt}

  # These jobs run the dependencies' build scripts, so they get no credentials. What is signed takes nothing from a cache.
  linux:
    needs: inputs
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      matrix:
        include: [{arch: amd64, machine: x86_64}, {arch: arm64, machine: aarch64}]
    env:
      RELEASE_ARCH: ${{ matrix.arch }}
      PREBUILT: prebuilt/linux-${{ matrix.machine }}
    steps:
    - uses: actions/checkout@v4
      with: {fetch-depth: 0, persist-credentials: false}
    - uses: ./.github/actions/prepare
    - if: matrix.arch == 'arm64'
      run: |
        sudo apt-get update
        sudo apt-get install --yes crossbuild-essential-arm64
        rustup target add aarch64-unknown-linux-gnu
    # h2load, for the profile of the proxies.
    - if: matrix.arch == 'amd64'
      run: |
        sudo apt-get update
        sudo apt-get install --yes nghttp2-client
    - uses: ./.github/actions/as-root
      with:
        run: scripts/release --registry "$REGISTRY" --arch "$RELEASE_ARCH"
    - run: |
        mkdir -p "$PREBUILT"
        tar --extract --file target/archive/*.tar.gz --directory "$PREBUILT" --strip-components 2 --wildcards --no-wildcards-match-slash '*/bin/*'
    - uses: actions/upload-artifact@v4
      with:
        name: prebuilt-${{ matrix.arch }}
        path: prebuilt

  package:
    needs: [linux, macos]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
    - uses: actions/checkout@v4
      with: {fetch-depth: 0, persist-credentials: false}
    - uses: ./.github/actions/prepare
    - uses: actions/download-artifact@v4
      with: {pattern: prebuilt-*, merge-multiple: true, path: prebuilt}
    - run: scripts/release --registry "$REGISTRY" --arch amd64,arm64 --prebuilt prebuilt
    - uses: actions/upload-artifact@v4
      with: {name: release, path: target/archive}

  publish:
    needs: [gate, stages, inputs, package]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions: {contents: write, packages: write, id-token: write, attestations: write}
    steps:
    - uses: actions/checkout@v4
      with: {persist-credentials: false}
    - uses: actions/download-artifact@v4
      with: {name: release, path: release}
    - run: scripts/tools cosign >>"$GITHUB_PATH"
    - name: Log in
      env:
        USERNAME: ${{ secrets.REGISTRY_USERNAME || github.actor }}
        # The job's own token goes only to GitHub's registry.
        PASSWORD: ${{ secrets.REGISTRY_PASSWORD || (startsWith(env.REGISTRY, 'ghcr.io/') && github.token) || '' }}
      run: docker login "${REGISTRY%%/*}" --username "$USERNAME" --password-stdin <<<"$PASSWORD"
    - name: Push and sign
      run: |
        scripts/publish release >pushed
        xargs cosign sign --yes <pushed
        cosign sign-blob --yes --bundle release/SHA256SUMS.sigstore.json release/SHA256SUMS
    - uses: actions/attest-build-provenance@v2
      with: {subject-checksums: release/SHA256SUMS}
    - env:
        GH_TOKEN: ${{ github.token }}
        VERSION: ${{ needs.inputs.outputs.version }}
      run: gh release create "v$VERSION" --draft --target "$GITHUB_SHA" --title "Culvert $VERSION" --notes-file CHANGELOG.md release/*
