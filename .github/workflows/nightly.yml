name: nightly
on:
  schedule: [{cron: "17 2 * * *"}]
  workflow_dispatch:
permissions: {contents: read}
jobs:
  nightly:
    uses: ./.github/workflows/ci.yml
    with: {script: nightly, minutes: 240}
  newest:
    uses: ./.github/workflows/ci.yml
    with: {script: newest}
