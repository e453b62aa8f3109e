name: ci
on:
  push: {branches: [main]}
  pull_request:
  workflow_call:  # from release.yml and nightly.yml
    inputs:
      script: {type: string, default: run}
      minutes: {type: number, default: 60}
permissions: {contents: read}
concurrency:
  group: tests-${{ github.workflow }}-${{ github.ref }}-${{ inputs.script }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: ${{ inputs.minutes || 60 }}
    env:
      SCRIPT: ${{ inputs.script || 'run' }}
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: |
            constraints.txt
            pyproject.toml
      - uses: mamba-org/setup-micromamba@v2  # for the S3 server
      # The runners have no GPU, but the emulator of GPUs requires torch's build for CUDA.
      - name: Install the packages, before sudo, because root cannot use this user's pip cache
        run: python3.14 -m venv .venv && .venv/bin/pip install -q --no-compile -c constraints.txt -e '.[ci]'
      - name: Test as root, which the tests with several hosts require
        run: sudo -EH env "PATH=$PATH" "LD_LIBRARY_PATH=$LD_LIBRARY_PATH" bash ".ci/$SCRIPT"
