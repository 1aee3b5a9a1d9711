site_name: Papilio
site_description: A fault-tolerant backend for torch.distributed
site_dir: build/site
use_directory_urls: false
strict: true

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false
  features: [navigation.sections, navigation.footer, content.code.copy, search.highlight]

extra_css: [site.css]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # The same anchors as on GitHub, so that links work in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            allow_inspection: false
            docstring_options: {warn_missing_types: false}
            docstring_section_style: list
            filters: ["!^_"]
            heading_level: 3
            members_order: source
            separate_signature: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

# adr/README.md lists these.
not_in_nav: /adr/0*.md

nav:
  - Overview: index.md
  - Tutorial: tutorial.md
  - How-to guides:
      - Install: install.md
      - Let ranks rejoin: restarts.md
      - Save and resume: checkpoints.md
      - Check replicas: check.md
      - Use a framework: frameworks.md
      - Shard a model: hsdp.md
      - Run on several nodes: clusters.md
      - Run on SLURM: slurm.md
      - Run on Kubernetes: kubernetes.md
      - Train over the internet: internet.md
      - Train over slow links: diloco.md
      - Pool unequal machines: pools.md
      - Validate members: validation.md
      - Train with many miners: miners.md
      - Score members: scores.md
      - Use RDMA: rdma.md
      - Train on GPUs: gpu.md
      - Operate a job: operations.md
      - Secure a job: security.md
  - Reference:
      - Fault guarantees: guarantees.md
      - Python API: api.md
      - Options: options.md
      - Commands: commands.md
      - Collectives: collectives.md
      - c10d features: c10d.md
      - Links: links.md
      - Reports and events: reports.md
      - Messages: messages.md
      - Benchmarks: benchmarks.md
      - Internet measurements: internet-results.md
      - DiLoCo measurements: diloco-results.md
      - Fault test results: results.md
  - Design:
      - Algorithms: algorithms.md
      - Protocol: protocol.md
      - Architecture: architecture.md
      - Decision records: adr/README.md
      - Glossary: glossary.md
