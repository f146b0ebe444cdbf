# SPDX-License-Identifier: Apache-2.0
# Publishes the manual on GitHub Pages. The repository's source for Pages must be set to GitHub Actions.
name: site
on:
  push: {branches: [main]}
  workflow_dispatch:
permissions:
  contents: read
concurrency: site
jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
    - uses: actions/checkout@v4
      with: {persist-credentials: false}
    - run: PATH=$PATH:$CONDA/bin scripts/site "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_SHA"
    - uses: actions/upload-pages-artifact@v3
      with: {path: target/site}

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions: {pages: write, id-token: write}
    environment:
      name: github-pages
      url: ${{ steps.pages.outputs.page_url }}
    steps:
    - id: pages
      uses: actions/deploy-pages@v4
