# The quick checks. .ci/run adds slow tests, with the servers that they need.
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
  nox:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests/compatibility takes earlier releases from the history, and skips without it
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: pip install nox
      - name: Quick tests, linters and type checkers
        if: github.event_name != 'schedule'
        run: nox
      - name: Quick tests with the newest Trio and other packages
        if: github.event_name == 'schedule'
        run: nox -s newest
