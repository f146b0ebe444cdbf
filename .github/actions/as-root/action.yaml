# SPDX-License-Identifier: Apache-2.0
name: as-root
description: Runs a command as root with the runner's toolchains, and gives its files back to the runner, which saves the caches
inputs:
  run:
    description: The command, for bash
    required: true
runs:
  using: composite
  steps:
  - shell: bash
    env:
      COMMAND: ${{ inputs.run }}
    run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" bash -c "$COMMAND"
  - if: always()
    shell: bash
    run: sudo chown --recursive --no-dereference --from root "$USER:" "$HOME"
