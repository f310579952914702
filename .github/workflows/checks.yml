name: checks

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

jobs:
  ci:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: buildpack-deps:bookworm # .ci/install names Debian's packages
      options: --privileged --init # tests make network namespaces, and look for orphans
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # tests/compatibility takes the previous release from the history, and skips without it
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3 # also for MongoDB
        with:
          environment-name: ci
          create-args: --channel conda-forge python=3.15 nodejs=26
      - run: git config --system --add safe.directory '*'
      - run: bash .ci/run
        shell: micromamba-shell {0} # not a login shell, in which Debian would drop micromamba from the PATH

  newest-packages:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: pip install nox
      - run: nox -s versions -- newest -m 'not slow'
