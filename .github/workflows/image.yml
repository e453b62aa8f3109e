name: image
on:
  push: {branches: [main]}
  pull_request:
    paths: [launch/Dockerfile*, pyproject.toml, constraints.txt, .github/workflows/image.yml]
permissions: {contents: read}
jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - run: docker build -f launch/Dockerfile -t decentral .
      - run: docker run --rm decentral python -c "import s3fs, transformers"
      - name: Train a compiled model on Ray
        run: docker run --rm --shm-size 1g decentral decentral run quickstart workers=2 steps=20 ray.compile=true
