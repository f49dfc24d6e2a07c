name: Prepare
description: Installs Node.js and cargo-nextest, and restores what an earlier run has compiled.
inputs:
  cache:
    description: Name of the cache. Jobs that compile the same programs share a name.
    required: true
runs:
  using: composite
  steps:
    - uses: actions/setup-node@v5
      with:
        node-version-file: .node-version
    - uses: taiki-e/install-action@v2
      with:
        tool: cargo-nextest@0.9.143
    - uses: actions/cache@v4
      with:
        path: |
          ~/.cache/spline-*
          /usr/local/cargo/registry
        key: ${{ inputs.cache }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}-${{ github.sha }}
        restore-keys: ${{ inputs.cache }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}-
