name: Release

on:
  push:
    tags: ["v[0-9]*"]

# Only the last job may write, and it runs nothing of this tree or its dependencies.
permissions: {}

concurrency:
  group: release-${{ github.ref }}

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: read
    container:
      # The oldest supported Debian, because the programs need the glibc of their build.
      image: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check the tag
        run: mkdir -p target && packaging/release-notes "$GITHUB_REF_NAME" >target/notes.md
      - run: make tools TOOLS=mmdebstrap:mmdebstrap
      # Without a cache, so that no other run has a part in a release.
      - run: make dist
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: |
            target/dist
            target/notes.md
          if-no-files-found: error

  smoke-test:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    container:
      image: debian:12
      # Docker's filter refuses io_uring.
      options: --init --security-opt seccomp=unconfined
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - name: Try the package
        env:
          DEBIAN_FRONTEND: noninteractive
        run: |
          apt-get update
          apt-get install --yes ./dist/spline-storage_*.deb
          spline dev --check --dir /tmp/package
          apt-get purge --yes spline-storage
      - name: Try the archive
        run: |
          tar -xzf dist/spline-*-linux-*.tar.gz
          sh spline-*-linux-*/install
          spline dev --check --dir /tmp/archive

  publish:
    needs: smoke-test
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - run: sha256sum --check --strict SHA256SUMS
        working-directory: dist
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          case $GITHUB_REF_NAME in *-*) is_early=true ;; *) is_early=false ;; esac
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --prerelease="$is_early" \
            --title "Spline ${GITHUB_REF_NAME#v}" --notes-file notes.md
