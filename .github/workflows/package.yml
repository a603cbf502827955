# Builds and checks the package of a tag such as v1.2.3. It uploads nothing to a package index.
name: Package

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Build the source distribution, and the wheel from it
        run: |
          python -m pip install build twine
          python -m build
          python -m twine check --strict dist/*
      - name: Compare the tag with the version
        run: ls "dist/dbojax-${GITHUB_REF_NAME#v}.tar.gz"
      - name: Run the README's examples from the wheel, outside the checkout
        run: |
          python -m venv "$RUNNER_TEMP/user"
          "$RUNNER_TEMP/user/bin/python" -m pip install "$(ls dist/*.whl)[bench]"
          awk '/^```/ { code = /python/; next } code' README.md >"$RUNNER_TEMP/user/examples.py"
          cd "$RUNNER_TEMP/user"
          bin/dbojax --version
          bin/python examples.py
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist
          if-no-files-found: error
