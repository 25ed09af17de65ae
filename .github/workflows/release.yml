# Builds and checks the artefacts of a tag, and keeps them with the run. It publishes no release.
# Untested: this workflow has never run. All its work is in xtask, which runs locally too.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  dist:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the tools
        run: |
          rustup default 1.100.1
          rustup target add {x86_64,aarch64}-unknown-linux-musl aarch64-apple-darwin
          sudo apt-get update
          sudo apt-get install -y debian-archive-keyring debootstrap lintian qemu-user skopeo umoci
          python3 -m venv "$RUNNER_TEMP/tools"
          "$RUNNER_TEMP/tools/bin/pip" install -r tools/xtask/dist/requirements.txt
          echo "$RUNNER_TEMP/tools/bin" >>"$GITHUB_PATH"
      - run: cargo xtask check-macos
      - run: cargo xtask dist
      - run: sudo -E env "PATH=$PATH" cargo xtask dist-check
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist
          if-no-files-found: error
