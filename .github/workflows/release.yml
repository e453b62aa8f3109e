# Publishes a version on PyPI when its tag is pushed, such as v0.1.0. PyPI must know this workflow:
# https://docs.pypi.org/trusted-publishers
name: release
on:
  push: {tags: ["v*"]}
permissions: {contents: read}
concurrency: {group: "release-${{ github.ref }}"}
jobs:
  ci:
    uses: ./.github/workflows/ci.yml
  nightly:
    uses: ./.github/workflows/ci.yml
    with: {script: nightly, minutes: 240}
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version-file: .python-version}
      - name: The tag is the version, and the changelog has it
        run: |
          version="${GITHUB_REF_NAME#v}"
          grep -qx "version = \"$version\"" pyproject.toml
          grep -qx "version: $version" CITATION.cff
          grep -q "^## $version, [0-9]" CHANGELOG.md
      - run: pip install build && python -m build
      - name: The wheel works in an empty environment
        env:
          PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
        run: |
          python -m venv /tmp/empty
          /tmp/empty/bin/pip install dist/*.whl
          cd /tmp && /tmp/empty/bin/decentral run quickstart engine=sim steps=20
      - uses: actions/upload-artifact@v4
        with: {name: dist, path: dist}
  publish:
    needs: [ci, nightly, build]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions: {id-token: write}
    environment: pypi
    steps:
      - uses: actions/download-artifact@v4
        with: {name: dist, path: dist}
      - uses: pypa/gh-action-pypi-publish@release/v1
