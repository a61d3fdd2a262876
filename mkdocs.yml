site_name: foglearn
site_description: Train and serve models on unequal, badly connected edge machines
site_dir: build/site
use_directory_urls: false  # so that the site opens from the disk
exclude_docs: "*.yaml"
not_in_nav: /design/adr/0*.md
extra_css: [style.css]

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.indexes, navigation.tabs, search.highlight]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - toc: {permalink: true, toc_depth: 3}
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format }

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [api, common, learning]
          options:
            preload_modules: [fog_common, fog_learning]
            filters: ["!^_"]
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            show_bases: false
            show_root_heading: true
            show_source: false

nav:
  - Home:
      - index.md
      - limitations.md
  - Tutorials:
      - tutorials/alarms.md
      - tutorials/photos.md
      - tutorials/real-machines.md
      - tutorials/first-job.md
      - tutorials/own-code.md
      - tutorials/serve-a-model.md
  - How-to guides:
      - Cameras and sensors:
          - how-to/sensors.md
          - how-to/gateways.md
          - how-to/detectors.md
          - how-to/cameras.md
          - how-to/record.md
          - how-to/watch.md
          - how-to/alarms.md
          - how-to/takeover.md
          - how-to/notifications.md
          - how-to/events.md
      - Train:
          - how-to/train-on-your-data.md
          - how-to/demo.md
          - how-to/train.md
          - how-to/defects.md
          - how-to/sums.md
          - how-to/data.md
          - how-to/images.md
          - how-to/train-a-detector.md
          - how-to/pretrained.md
          - how-to/tables.md
          - how-to/time-series.md
          - how-to/anomalies.md
          - how-to/data-stats.md
          - how-to/learners.md
          - how-to/flower.md
          - how-to/compress.md
          - how-to/large-models.md
          - how-to/privacy.md
          - how-to/stragglers.md
          - how-to/contributions.md
          - how-to/manage-jobs.md
          - how-to/python.md
      - Serve:
          - how-to/use-a-result.md
          - how-to/registry.md
          - how-to/serve.md
          - how-to/photos-and-sound.md
          - how-to/roll-out.md
          - how-to/drift.md
          - how-to/label.md
          - how-to/loop.md
      - Operate:
          - how-to/install.md
          - how-to/boards.md
          - how-to/enrol.md
          - how-to/tls.md
          - how-to/agent.md
          - how-to/links.md
          - how-to/coordinator.md
          - how-to/cluster.md
          - how-to/web-page.md
          - how-to/monitor.md
          - how-to/upgrade.md
      - Research:
          - how-to/simulate.md
          - how-to/write-a-strategy.md
          - how-to/write-a-method.md
  - Methods:
      - methods/index.md
      - methods/fedavg.md
      - methods/async.md
      - methods/fog.md
      - methods/personalised.md
      - methods/distillation.md
      - methods/fcddt.md
      - methods/fpl.md
      - methods/network-aware.md
      - methods/multi-agent.md
      - methods/wireless.md
      - methods/split-inference.md
  - Reference:
      - reference/job-file.md
      - reference/features.md
      - reference/configuration.md
      - reference/cli.md
      - reference/python.md
      - reference/protocols.md
      - reference/http-api.md
      - reference/metrics.md
      - reference/energy.md
      - reference/codecs.md
      - reference/compatibility.md
      - reference/glossary.md
  - Results:
      - results/index.md
      - The system:
          - results/flower-and-flare.md
          - results/unequal-fleets.md
          - results/commands.md
          - results/performance.md
          - results/scale.md
          - results/retraining.md
          - results/fault-tolerance.md
          - results/links.md
          - results/serving.md
          - results/sources.md
          - results/large-models.md
          - results/privacy.md
          - results/split-inference-costs.md
          - results/accuracy.md
          - results/anomalies.md
      - The papers:
          - results/fog-learning.md
          - results/proximity.md
          - results/decomposed-training.md
          - results/flexible-parallel-learning.md
          - results/network-aware-learning.md
          - results/survey.md
          - results/compression.md
          - results/federated-methods.md
  - Design:
      - design/architecture.md
      - design/recovery.md
      - design/security.md
      - design/placement.md
      - Decisions: design/adr/index.md
