name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    name: ${{ matrix.job }}
    strategy:
      fail-fast: false
      matrix:
        job: [lint, test, system]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.100-bookworm
      # Tests use io_uring, loop devices, namespaces and /dev/shm.
      options: --init --privileged --shm-size=8g --volume=/dev:/dev
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
        with:
          cache: ${{ matrix.job }}
      - run: .ci/run ${{ matrix.job }}
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: reports-${{ matrix.job }}
          path: target/reports
