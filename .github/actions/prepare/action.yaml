# SPDX-License-Identifier: Apache-2.0
name: prepare
description: Installs the workspace's Rust version, and on Linux selects a compiler for C23, makes room for the builds and allows the lab's user namespaces
inputs:
  cache:
    description: The name of a cache for compiled libraries. Jobs with the same Cargo profile share one. Without it, the build is cold
runs:
  using: composite
  steps:
  - shell: bash
    run: rustup default "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
  - if: runner.os == 'Linux'
    shell: bash
    run: |
      sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup
      sudo update-alternatives --install /usr/bin/cc cc /usr/bin/gcc-14 100
      sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
  - if: inputs.cache
    uses: Swatinem/rust-cache@v2
    with:
      shared-key: ${{ inputs.cache }}
      cache-on-failure: true
      save-if: ${{ github.ref == 'refs/heads/main' }}
  - if: inputs.cache
    uses: actions/cache@v4
    with:
      path: ~/.cache/culvert/packages
      key: tools-${{ hashFiles('scripts/tools', 'e2e/kubernetes/go.mod') }}
