# The documentation site: `mkdocs serve` to look at it, `mkdocs build --strict` as CI does.
site_name: decentral
site_description: Decentralised and local SGD on PyTorch and Ray. Simulate, run on a cluster, compare.
docs_dir: docs
site_dir: build/site
exclude_docs: /*.py
hooks: [docs/hooks.py]

theme:
  name: material
  font: false  # the reader's own fonts: the site loads nothing from elsewhere
  icon: {logo: material/graph-outline}
  favicon: assets/favicon.svg
  features:
    - content.code.copy
    - navigation.footer
    - navigation.tabs
    - navigation.top
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      accent: indigo
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      accent: indigo
      toggle: {icon: material/weather-sunny, name: Light}
extra_css: [assets/site.css]
extra: {generator: false}

plugins:
  - search

markdown_extensions:
  - admonition
  - tables
  - toc: {permalink: true}
  - pymdownx.arithmatex: {generic: true}  # docs/hooks.py turns it into MathML
  - pymdownx.highlight: {anchor_linenums: true}
  - pymdownx.inlinehilite
  - pymdownx.superfences:
      custom_fences:
        - name: math
          class: arithmatex
          format: !!python/object/apply:pymdownx.arithmatex.arithmatex_fenced_format
            kwds: {mode: generic, tag: div}

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:  # a page's own title is its name here
  - Home: index.md
  - tutorial.md
  - Train your model:
      - own_task.md
      - python.md
      - simulator.md
      - run_directory.md
  - Run on a cluster:
      - launch/README.md
      - gpu_clusters.md
      - slow_links.md
      - faults.md
      - security.md
  - Compare:
      - compare.md
      - paper.md
      - plan.md
      - tables.md
      - own_method.md
      - topology.md
  - Keep your loop:
      - quantized.md
      - wrapper.md
      - trainers.md
      - sites.md
  - Reference:
      - config.md
      - cli.md
      - methods.md
  - Background:
      - Benchmarks:
          - benchmarks/README.md
          - benchmarks/methods/README.md
          - benchmarks/correctness/README.md
          - benchmarks/faults/README.md
          - benchmarks/networks/README.md
          - benchmarks/buckets/README.md
          - benchmarks/simulator/README.md
      - design.md
