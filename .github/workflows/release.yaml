name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/test.yaml

  release-check:
    uses: ./.github/workflows/release-check.yaml

  publish:
    needs: [test, release-check]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    environment: release
    permissions:
      contents: write # creates the release and attaches its files
      id-token: write # identifies this workflow to Sigstore
      packages: write # pushes the image and the chart
    env:
      REGISTRY: ghcr.io/${{ github.repository_owner }}
      TAG: ${{ github.ref_name }}
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: ./.github/actions/tools
      - uses: docker/setup-qemu-action@99012661954931238ded8c8b007157a8430204e1 # v4.4.0
        with:
          platforms: arm64
      - uses: sigstore/cosign-installer@faadad0cce49287aee09b3a48701e75088a2c6ad # v4.0.0
      - run: make dist PYTHON=python
      - run: make publish PYTHON=python
        env:
          GH_TOKEN: ${{ github.token }}
          REGISTRY_USER: ${{ github.actor }}
          REGISTRY_PASSWORD: ${{ github.token }}

  # PyPI accepts one pending publisher for a workflow and environment, so each package has its own.
  pypi:
    needs: publish
    strategy:
      fail-fast: false
      matrix:
        package: [raftkv, raftkv-client]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: pypi-${{ matrix.package }}
    permissions:
      contents: read
      id-token: write # identifies this workflow to PyPI
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version-file: .python-version
      - run: make publish-package PACKAGE=${{ matrix.package }} PYTHON=python
        env:
          GH_TOKEN: ${{ github.token }}
