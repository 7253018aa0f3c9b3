# The test and benchmark targets that take too long for every commit.
name: scheduled

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # The runner's image has Docker, kind, kubectl, helm, Go and Chromium.
  target:
    name: make ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { target: test-quick }
          - { target: simulate }
          - { target: chaos, root: true } # for memory cgroups
          - { target: test-disk, root: true }
          - { target: test-rollback }
          - { target: test-stable, root: true }
          - { target: endurance, root: true }
          - { target: test-network, root: true }
          - { target: test-go-client }
          - { target: test-operator }
          - { target: e2e-long }
          - { target: fuzz }
          - { target: fuzz-http }
          - { target: test-console }
          - { target: test-observability, packages: prometheus }
          - { target: bench, root: true, tools: true }
          - { target: cost }
          - { target: bench-reconcile }
    runs-on: ubuntu-latest
    timeout-minutes: 240
    env:
      PYTHON: python
      TARGET: ${{ matrix.target }}
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          fetch-depth: 0 # the upgrade tests run the released commits
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: "3.13"
      - if: matrix.packages
        run: sudo apt-get update -q && sudo apt-get install -y -q --no-install-recommends ${{ matrix.packages }}
      - if: matrix.tools
        run: make tools && echo "$PWD/build/tools" >> "$GITHUB_PATH"
      - run: make .venv/.installed
      - if: ${{ !matrix.root }}
        run: make "$TARGET"
      - if: matrix.root
        run: sudo --preserve-env env "PATH=$PATH" make "$TARGET"
