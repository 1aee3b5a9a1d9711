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
  - pymdownx.snippets:
      check_paths: true
  - pymdownx.superfences
  - toc:
      permalink: true
      # The same anchors as on GitHub, so that links work in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

plugins:
  - search

# adr/README.md lists these.
not_in_nav: /adr/0*.md

nav:
  - Overview: index.md
  - Get started:
      - Install: install.md
      - Tutorial: tutorial.md
      - Choose a setup: setup.md
  - In a cluster:
      - Recover an unmodified script: scripts.md
      - Let ranks rejoin: restarts.md
      - The training state: state.md
      - Save and resume: checkpoints.md
      - Shard over all ranks: snapshots.md
      - Check replicas: check.md
      - Handle bad data: bad-data.md
      - Leave a run unattended: long-runs.md
      - Use a framework: frameworks.md
      - Use any parallelism: hsdp.md
      - Train on GPUs: gpu.md
      - Run on several nodes: clusters.md
      - Use RDMA: rdma.md
      - Monitor and tune a job: operations.md
  - Over the internet:
      - Join as a volunteer: volunteer.md
      - Start a job and invite members: internet.md
      - Train over slow links: diloco.md
      - Plan for a model size: model-size.md
      - Pool unequal machines: pools.md
      - Audit members: validation.md
      - Train with many miners: miners.md
      - Score members: scores.md
      - Run an open job: open.md
      - Reward on Bittensor: bittensor.md
  - Troubleshooting: troubleshooting.md
  - Performance: performance.md
  - Reference:
      - Fault guarantees: guarantees.md
      - Security: security.md
      - Python API: api.md
      - Options: options.md
      - Commands: commands.md
      - Collectives: collectives.md
      - Process groups: groups.md
      - Loops and data: loops.md
      - Framework integrations: integrations.md
      - Cluster settings: cluster-reference.md
      - What members must have in common: members.md
      - Links: links.md
      - Glossary: glossary.md
  - Design:
      - Algorithms: algorithms.md
      - Protocol: protocol.md
      - Architecture: architecture.md
      - The GPU paths: gpu-design.md
      - File formats: formats.md
      - Rules:
          - Recovery: recovery-rules.md
          - State and checkpoints: state-rules.md
          - Replicas: replica-rules.md
          - DiLoCo: diloco-rules.md
          - Audits: audit-rules.md
          - Scores: score-rules.md
      - Measurements:
          - Benchmarks: benchmarks.md
          - Fault tests: results.md
          - Internet links: internet-results.md
          - DiLoCo: diloco-results.md
          - Miners: miners-results.md
          - Fine-tuning and audits: training-results.md
      - Decision records: adr/README.md
