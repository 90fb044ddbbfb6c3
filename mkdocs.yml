site_name: rayqueue
site_description: A partitioned, replicated event log with Kafka's semantics that runs inside a Ray cluster.
site_dir: build/site
use_directory_urls: false  # The built site then also works from the file system.
strict: true
exclude_docs: |
  *.py
  __pycache__
hooks: [docs/site_hooks.py]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false
  icon:
    logo: material/tray-full
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/brightness-7, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/brightness-4, name: Switch to light mode}

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: google
            docstring_section_style: list
            docstring_options: {warn_missing_types: false, returns_multiple_items: false}
            filters: ["!^_", "^__(iter|len|sub)__$"]
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_labels: false
            show_overloads: false
            show_root_full_path: false
            show_root_heading: true
            show_source: false
            line_length: 90

nav:
  - Home: index.md
  - Installation: installation.md
  - Quickstart: quickstart.md
  - Notebooks and laptops: guides/notebooks.md
  - Concepts: concepts.md
  - Guides:
      - Run a pipeline:
          - guides/ingest.md
          - guides/file-formats.md
          - guides/stages.md
          - guides/backups.md
          - guides/testing.md
      - Write and read records:
          - guides/producing.md
          - guides/consuming.md
          - guides/consumer-groups.md
          - guides/work-queues.md
          - guides/exactly-once.md
          - guides/asyncio.md
      - Work with tables:
          - guides/typed-topics.md
          - guides/tables.md
          - guides/schema-evolution.md
          - guides/ml-data.md
          - guides/ray-data.md
          - guides/training.md
          - guides/tiered-storage.md
      - Connect other systems:
          - guides/kafka-clients.md
          - guides/schema-registry.md
          - guides/decoding.md
          - guides/debezium.md
          - guides/external-access.md
      - Inspect a cluster:
          - guides/command-line.md
          - guides/console.md
  - Tutorials:
      - tutorials/semantic-search.md
      - tutorials/async-inference.md
      - tutorials/reinforcement-learning.md
  - Migration:
      - From Kafka: migration/kafka.md
      - From ray.util.queue: migration/ray-queue.md
  - Production:
      - guarantees.md
      - deployment.md
      - security.md
      - operations.md
      - upgrades.md
      - monitoring.md
      - troubleshooting.md
      - performance.md
  - Reference:
      - reference/producer.md
      - reference/consumer.md
      - reference/queue.md
      - reference/admin.md
      - reference/aio.md
      - Conventions: reference/conventions.md
      - reference/values.md
      - reference/cluster.md
      - reference/tables.md
      - reference/data.md
      - reference/stage.md
      - reference/serve.md
      - reference/testing.md
      - reference/errors.md
      - reference/cli.md
      - reference/settings.md
      - reference/kafka-protocol.md
  - Development:
      - development/architecture.md
      - development/invariants.md
      - development/protocol.md
      - development/testing.md
      - development/benchmarks.md
