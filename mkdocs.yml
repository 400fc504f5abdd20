# The manual as a site; `./run docs` serves it.
site_name: jjq
site_dir: build/site
hooks: [docs/site_hooks.py]
exclude_docs: |
  site_hooks.py
  __pycache__/
not_in_nav: |
  /decisions/0*
  /project/
validation: {omitted_files: warn, absolute_links: warn, unrecognized_links: warn, anchors: warn}
watch: [README.md, CHANGELOG.md, CONTRIBUTING.md, SECURITY.md]
theme:
  name: material
  font: false # loads nothing from other sites
  features: [navigation.tabs, navigation.sections, navigation.footer, search.highlight, content.code.copy]
extra_css: [site.css]
plugins:
  - search:
      separator: '[\s\-,.:=()\[\]"/]+' # so that `delete_rows` finds `store.delete_rows(...)`
markdown_extensions:
  - pymdownx.highlight: {pygments_lang_class: true} # for site.css
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # the same anchors as on GitHub
nav:
  - Start:
      - Tasks: README.md
      - First path:
          - quickstart.md
          - Streams: guides/spark.md
          - Spark SQL: guides/sql.md
          - Keyed tables: guides/keyed-topics.md
          - Lookups: guides/lookups.md
          - Corrections: guides/correcting-data.md
          - Running a job: guides/running-a-job.md
          - Python: guides/python.md
          - Deployment: guides/spark-deployment.md
          - Operations: guides/operations.md
      - About jjq:
          - Overview: project/README.md
          - guarantees.md
          - glossary.md
  - Guides:
      - Spark:
          - guides/from-delta-lake.md
          - guides/dbt.md
          - guides/spark-updates.md
          - guides/replaying.md
          - guides/real-time.md
          - guides/testing-jobs.md
          - guides/example-jobs.md
      - Python:
          - guides/producing.md
          - guides/consuming.md
          - guides/channels.md
          - guides/services.md
          - guides/exactly-once.md
      - Tables:
          - guides/time-travel.md
          - guides/redaction.md
          - guides/change-feed.md
          - guides/dashboards.md
      - Kafka:
          - guides/kafka.md
          - guides/pipes.md
          - guides/change-capture.md
          - guides/kafka-migration.md
      - Command line:
          - guides/cli.md
          - guides/files.md
          - guides/delta.md
      - Broker:
          - guides/broker.md
          - guides/console.md
          - guides/http.md
          - guides/nsq.md
      - Production:
          - guides/deployment.md
          - guides/backup.md
          - guides/cold-store.md
          - guides/shared-store.md
          - guides/capacity.md
  - Reference:
      - Spark:
          - reference/spark-options.md
          - reference/spark-behaviour.md
          - reference/spark-recovery.md
          - reference/spark-sql.md
          - reference/delta-lake.md
          - reference/spark-lookup.md
          - reference/job-status.md
      - Topics and tables:
          - reference/topics.md
          - reference/types.md
          - reference/tables.md
          - reference/what-a-table-keeps.md
          - reference/corrections.md
          - reference/partition-columns.md
          - reference/versions.md
      - Python:
          - reference/python-api.md
          - reference/duckdb.md
          - reference/producers.md
          - reference/consumers.md
          - reference/errors.md
      - Kafka:
          - reference/kafka.md
          - reference/pipes.md
          - reference/change-capture.md
      - Command line:
          - reference/cli.md
          - reference/files.md
      - Broker:
          - reference/broker.md
          - reference/broker-settings.md
          - reference/http.md
          - reference/http-routes.md
          - reference/flight-protocol.md
      - Storage:
          - reference/storage.md
          - reference/shared-store.md
  - Benchmarks: benchmarks.md
  - Releases:
      - upgrading.md
      - project/CHANGELOG.md
  - Contributing:
      - project/CONTRIBUTING.md
      - project/tests/README.md
      - internals/architecture.md
      - internals/file-format.md
      - internals/connector-interface.md
      - internals/spark-host.md
      - internals/spark-internals.md
      - decisions/README.md
      - project/SECURITY.md
