# SPDX-License-Identifier: Apache-2.0
# The documentation as a site: `make site` writes it to build/site.
site_name: umbp
site_description: A vLLM KV connector that offloads KV blocks to host memory and restores them
docs_dir: docs
site_dir: build/site
use_directory_urls: false  # So that the pages work from a folder, too.
strict: true

theme:
  name: material
  font: false  # Those of the reader's system, instead of fetching some.
  features:
    - navigation.sections
    - toc.integrate  # Tables need the room of a third column.
    - content.code.copy
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

extra:
  homepage: index.html  # Its folder, which is the default, is a list of files without a server.

extra_css:
  - site.css  # tools/docs_site.py takes it from tools/.

hooks:
  - tools/docs_site.py

plugins:
  - search

markdown_extensions:
  - tables
  - toc:
      permalink: true
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

validation:
  nav:
    omitted_files: warn
    not_found: warn
    absolute_links: warn
  links:
    not_found: warn
    anchors: warn
    absolute_links: warn
    unrecognized_links: warn

nav:
  - index.md
  - Start:
      - quickstart.md
      - models.md
      - sizing.md
      - migrate.md
  - Deploy:
      - recipes.md
      - deploy.md
      - store.md
      - hosts.md
      - mori.md
      - security.md
  - Operate:
      - operations.md
      - troubleshooting.md
      - upgrade.md
  - Reference:
      - pools.md
      - identity.md
      - options.md
      - metrics.md
      - commands.md
      - request-logs.md
      - speed.md
  - For programmers:
      # tools/docs_site.py takes these from contributing/.
      - architecture.md
      - lifecycle.md
      - write-a-backend.md
      - group-kinds.md
      - patches.md
