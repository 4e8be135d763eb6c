# `make docs` builds the documentation as a site.
site_name: Fluffle
site_description: Asynchronous, dropout-tolerant federated learning over RabbitMQ
use_directory_urls: false # so that browsers can also open the site from the disk
hooks:
  - scripts/mkdocs_hooks.py # adds the reference, and files outside docs/ to which pages link
  - scripts/redirects.py # leads from earlier addresses to the present ones

theme:
  name: material
  font: false # no downloads, because some networks are closed
  icon:
    logo: material/rabbit
  features: [navigation.sections, navigation.top, navigation.footer, toc.follow, content.code.copy, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: deep orange
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: deep orange
      toggle: { icon: material/weather-sunny, name: Light }

extra_css: [stylesheets/extra.css]

markdown_extensions:
  - admonition
  - attr_list
  - tables
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # the same anchors as on GitHub
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

not_in_nav: files/

validation:
  nav: { omitted_files: warn, not_found: warn }
  links: { not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn }

nav:
  - Home: index.md
  - The main road:
      - Your first model: tutorial/1-first-model.md
      - Run on RabbitMQ: rabbitmq.md
      - Your own task: own-task.md
      - Your own loop: join.md
      - Results of a run: results.md
  - Basics:
      - Install: install.md
      - Concepts: concepts.md
      - Limits: limits.md
      - Troubleshooting: troubleshooting.md
      - Glossary: glossary.md
      - Measured: measured.md
  - Your model and data:
      - Data and partitions: data.md
      - From Python: python.md
      - PyTorch: pytorch.md
      - Language models: language.md
      - Other frameworks: frameworks.md
      - Flower apps: flower.md
      - Metrics: metrics.md
  - Simulations:
      - "Tutorial: slow clients": tutorial/2-slow-clients.md
      - Unreliable clients: simulate.md
      - Sweeps: sweeps.md
      - Engines and GPUs: engines.md
      - Long simulations and clusters: clusters.md
      - Train on rented machines: hosts.md
  - Methods:
      - "Tutorial: your own method": tutorial/3-own-method.md
      - Strategies and client algorithms: strategies.md
      - Send less: sending.md
      - Clients of different size: submodels.md
      - Write a method: own-method.md
      - Extensions: extending.md
  - Your own machines:
      - "Tutorial: three machines": tutorial/6-machines.md
      - Data that grow: own-machines.md
      - A client in any language: protocol.md
  - Operation:
      - "Tutorial: crashes": tutorial/4-rabbitmq.md
      - Long runs: operations.md
      - Monitoring: monitoring.md
      - Kubernetes: kubernetes.md
      - Upgrade Fluffle: upgrading.md
  - Hospitals and privacy:
      - "Tutorial: a first study": tutorial/5-sites.md
      - For organisers:
          - Prepare a study: studies.md
          - Organise a study: organiser.md
          - Results from the sites: site-results.md
          - The tables of a paper: papers.md
          - A study of scans: scans.md
      - For sites:
          - Run a site: sites.md
          - Where a study's code runs: sandbox.md
          - Decide about a study: approver.md
      - Security: security.md
      - Differential privacy: privacy.md
      - Secure aggregation: secure-aggregation.md
  - Reference:
      - Overview: reference/index.md
      - Every key: reference/experiment.md
      - Every command: reference/commands.md
      - Every public name: reference/python.md
      - Formulas and methods of strategies: reference/strategies.md
      - The run folder: reference/run-folder.md
      - Waits and failures: reference/failures.md
      - The broker: reference/broker.md
      - A study's statistics: reference/study-table.md
  - 中文:
      - 首页: zh/index.md
      - 教程第一步: zh/tutorial/1-first-model.md
      - 模拟: zh/simulate.md
      - 在 Python 里: zh/python.md
      - 参数扫描: zh/sweeps.md
      - 排查问题: zh/troubleshooting.md
  - Contribute:
      - Architecture: architecture.md
      - Every module: modules.md
      - Versions and releases: releasing.md
