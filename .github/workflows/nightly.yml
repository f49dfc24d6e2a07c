name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: nightly

jobs:
  nightly:
    runs-on: ubuntu-24.04
    # GitHub's limit. make nightly has a limit for each part.
    timeout-minutes: 360
    container:
      image: rust:1.100-bookworm
      # Tests use io_uring, loop devices, namespaces and /dev/shm.
      options: --init --privileged --shm-size=8g --volume=/dev:/dev
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrades build released commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare
        with:
          cache: nightly
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run nightly
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: reports-nightly
          path: target/reports

  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container:
      image: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make deny
