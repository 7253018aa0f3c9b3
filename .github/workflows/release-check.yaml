# The parts of .ci/release: every week, and before a release is published.
name: release-check

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  part:
    name: ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        part:
          - versions
          - long
          - logic
          - simulation
          - operator
          - chaos
          - limits
          - endurance
          - fuzz
          - monitoring
          - benchmarks
          - kubernetes-basics
          - kubernetes-machines
          - kubernetes-production
          - kubernetes-changes
          - kubernetes-platforms
          - kubernetes-restores
          - kubernetes-crashes-1
          - kubernetes-crashes-2
          - kubernetes-upgrades
          - kubernetes-recipes
          - kubernetes-cost
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          fetch-depth: 0 # the upgrade tests run the released commits
          persist-credentials: false
      - uses: ./.github/actions/tools
      - run: sudo --preserve-env env "PATH=$PATH" .ci/release ${{ matrix.part }}
