# SPDX-License-Identifier: Apache-2.0
name: prepare
description: Installs the workspace's Rust version, and on Linux makes room for the builds and allows the lab's user namespaces
runs:
  using: composite
  steps:
  - shell: bash
    run: rustup default "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
  - if: runner.os == 'Linux'
    shell: bash
    run: |
      sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup
      sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
