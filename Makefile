# `make help` lists the targets.
# All work in a fresh clone. `make demo` installs only what the demo needs into .venv; `make setup` and the other targets add the rest.
#
#   make setup PYTHON=python3.12                 another interpreter than that of .python-version (3.11 or newer)
#   make setup PIP_ARGS="--extra-index-url …"    further arguments for pip, e.g. PyTorch's CPU index (see README)

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help

VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
# a full installation serves the demo too
DEMO_READY := $(or $(wildcard $(READY)),$(VENV)/.demo-ready)
# onnxruntime has no build for Python 3.15 yet, so .python-version says 3.14; a board may have only an older one
PYTHON ?= $(shell for p in python$(file < .python-version) python3.13 python3.12 /usr/bin/python3 python3.11; do \
	"$$p" -c 'import sys, ensurepip; sys.exit(not (3, 11) <= sys.version_info < (3, 15))' >/dev/null 2>&1 && { echo "$$p"; break; }; done)
PIP_ARGS ?=
# for `make test-python310`; without one, micromamba fetches it
PYTHON310 ?= $(shell python3.10 -c 'import ensurepip' >/dev/null 2>&1 && echo python3.10)
# for `make test-python311`, `make test-floors` and `make packages`; likewise
PYTHON311 ?= $(shell /usr/bin/python3.11 -c 'import ensurepip' >/dev/null 2>&1 && echo /usr/bin/python3.11)
# for `make test-python313`; likewise
PYTHON313 ?= $(shell python3.13 -c 'import ensurepip' >/dev/null 2>&1 && echo python3.13)
LIVE := tests/contract tests/broker tests/e2e
# `make test TESTS=PATH` runs the tests there, also the costly ones
TESTS ?= --part quick
CORES := $(shell nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)
# processes of `make test`: three for two cores, as tests with brokers and fleets often wait
WORKERS ?= $(or $(FLEETS),$(shell echo $$(((3 * $(CORES) + 1) / 2))))
# one process runs all tests of a file, which share its fleets and simulations; tests/conftest.py orders the files
PYTEST := $(BIN)/python -m pytest --dist loadfile --no-loadscope-reorder
ARGS ?=
# the first seed of the fault campaigns
SEED ?= 0
CAMPAIGN := $(BIN)/python -m fog_testkit.campaigns.chaos --processes $(CORES) --first $(SEED)
# the commit that `make digests` compares this tree with
BASE ?=
# of the machines that get the Debian packages: architecture, python3, and torch ('' = the tested one, none = no such package)
ARCH ?= $(shell dpkg --print-architecture 2>/dev/null)
PY ?= 3.11
TORCH ?=
# where `make test-cluster` installs its servers; for root, a place that the user nobody can read
export CLUSTER_ENGINES ?= $(CURDIR)/build/cluster

# in CI and in `make release-check`, these targets fail if this machine cannot run one of their tests
NO_SKIPS := $(if $(CI),-p support.no_skips)
# the steps of `make chaos`
CHAOS := chaos-simulated chaos-split chaos-live chaos-team chaos-serving chaos-restart test-slow test-slow-live
# what `make release-check` runs, the short ones first
TIERS ?= demo site test test-rest test-flower test-python310 test-python311 test-python313 test-openvino test-models test-floors test-newest \
	test-python310-torch test-home-assistant test-cluster test-packages arm attacks $(CHAOS)

# the tests start hundreds of processes, and each would compile all modules anew
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help setup demo lint check test pytest-check pytest-test docs site test-rest test-python311 test-python313 test-claims test-ui test-cluster bench-cluster test-sources test-home-assistant bench-sources bench-node bench-takeover soak-node test-tutorials test-flower test-python310 test-python310-torch test-openvino test-models test-floors test-newest digests screens screenshot bench bench-loop bench-scale bench-peers bench-unequal bench-links soak chaos $(CHAOS) attacks packages test-packages arm release-check clean

help:
	@echo "make setup   build .venv with all extras and tools, in the tested versions (constraints.txt)"
	@echo "make demo    train a classifier on four agents over a real broker (ARGS=... for fogctl demo)"
	@echo "make check   format, lint, types, import rules, the docs, and the unit tests with a few seeds of each campaign; no broker"
	@echo "make test    lint, types, all cheap tests, and three live stories: training with a crash, a cut model and a sensor"
	@echo "make test-rest  what CI runs after that: tests/e2e, tests/costly.txt and tests/claims.txt (.ci/run installs their servers)"
	@echo "make docs    regenerate the reference and the plots in docs, and build the site into build/site"
	@echo "make test-claims  the slow tests that guard claims of the README, such as an upgrade and a takeover (apt install postgresql)"
	@echo "make test-ui  all tests of the web page in Chromium (apt install chromium), and of its HTTP API"
	@echo "make test-cluster  install RabbitMQ, PostgreSQL and SeaweedFS into build/cluster with micromamba, and test a fleet with a standby on them"
	@echo "make test-tutorials  type the commands of the tutorials against the demo's fleet"
	@echo "make test-sources  install mediamtx (micromamba) and Node-RED (npm) into build, and test RTSP cameras and the example flow with them"
	@echo "make test-home-assistant  install Home Assistant into build/home-assistant (micromamba, 830 MB), and check the entities that it discovers"
	@echo "make test-flower  install Flower into build/flower, and run its clients as Learners"
	@echo "make test-python310  run Learners and Strategies on Python 3.10 with numpy 1.26, in build/python310 (PYTHON310=PATH, or micromamba)"
	@echo "make test-python311  the same as the next one, on Python 3.11 (PYTHON311=PATH, or micromamba)"
	@echo "make test-python313  install the last commit unpinned and without torch on Python 3.13, and run the sensor demo and cameras (PYTHON313=PATH, or micromamba)"
	@echo "make test-python310-torch  the same with torch 2.8 for the CPU: TorchLearner, DP-SGD, export and Flower (micromamba, 400 MB)"
	@echo "make test-openvino  install ONNX Runtime's OpenVINO build into build/openvino, and serve through it"
	@echo "make test-models  the tests that download pretrained models (DINOv2, ResNet-50 and DistilBERT, 460 MB)"
	@echo "make test-floors  install the oldest versions that pyproject.toml allows into build/floors; train, serve and export with them"
	@echo "make test-newest  install each role's extras alone, in their newest versions, into build/newest; do each role's job with them, and test the cutter on the newest torch"
	@echo "make digests BASE=COMMIT  run small seeded jobs of every method with this tree and that commit, and compare the weights"
	@echo "make screens record the screens of fogctl anew in tests/golden/screens, after a change of what it prints"
	@echo "make screenshot  make the README's picture anew from the sensor demo (apt install chromium)"
	@echo "make bench   measure against a bare MQTT loop, numpy and torch; writes bench/results/latest.json"
	@echo "make bench-peers  measure foglearn beside Flower, NVIDIA FLARE, LitServe and BentoML, which go into .peers (ARGS=--help)"
	@echo "make bench-unequal  the defaults beside exact training and settings by hand, on twenty simulated fleets (about ten minutes; ARGS=--help)"
	@echo "make bench-links  rounds, bills and serving behind bad links in network namespaces (about 25 minutes; ARGS=\"flap thin\" for some)"
	@echo "make bench-loop   drift alarms, the gate on labels, and cycles under kills (under an hour; ARGS=gate for one)"
	@echo "make bench-sources  a camera's lag, CPU, accuracy and recovery, and the throughput of a sensor (about 25 minutes; ARGS=--help)"
	@echo "make bench-takeover  three nodes with 30 machines and a camera are killed, cut off and drained (about 12 minutes)"
	@echo "make bench-node   memory and CPU of sensor and camera models on a small node (about 15 minutes; PARTS=node-still for one, PARTS=node-offload for a neighbour)"
	@echo "make bench-scale  the coordinator with 250 to 5 000 stand-in agents, played and live (about six minutes; ARGS=\"--nodes 1000\")"
	@echo "make bench-cluster  kills, takeovers, 5 000 agents and 100 schedules of faults on those servers (an hour; ARGS=--help)"
	@echo "make chaos   6 000 simulated and more than 50 live schedules of faults, serving under faults, then every test with all of its cases (hours; SEED=N for other schedules)"
	@echo "             its steps: $(CHAOS)"
	@echo "make soak    two hours of watched machines, verdicts, takeovers, a loop and short jobs on shaped links, with random kills (ARGS=\"--minutes 30 --seed 1\")"
	@echo "make soak-node  an hour of a camera and 100 machines on a node with 600 MB (ARGS=\"--minutes 5\")"
	@echo "make attacks mutated messages against fleets with jobs of fedavg and fog, for ten minutes (ARGS=\"--minutes 60 --jobs fog-d2d\")"
	@echo "make packages  the wheel and the Debian packages, into dist (ARCH=arm64 PY=3.13 for other machines)"
	@echo "make test-packages  as root: lintian, then the commands of the tutorial for real machines, upgrade and purge on four Debian machines in namespaces"
	@echo "make arm     as root: the arm64 package on an emulated machine without torch, as the averaging server of a job"
	@echo "make release-check  as root: every tier of tests on this commit, with one table; goes on where it stopped (hours; TIERS=... for some)"
	@echo "make clean   remove caches and build outputs (rm -rf .venv to begin anew)"

setup: $(READY)
	@$(BIN)/python -m compileall -qq -j0 $(VENV)/lib || true # some libraries ship files for other Pythons

$(READY): EXTRA := dev
# compiling takes pip minutes, and the tests import only a fraction of the modules
$(READY): PIP_FLAGS := --no-compile
$(VENV)/.demo-ready: EXTRA := demo
$(READY) $(VENV)/.demo-ready: pyproject.toml constraints.txt
	@test -n "$(PYTHON)" || { echo "foglearn needs Python 3.14, or 3.11 to 3.13, and found none; install it or say: make setup PYTHON=/path/to/python3" >&2; exit 2; }
	@"$(PYTHON)" -c 'import sys; sys.exit(sys.maxsize < 2**32)' || { echo "foglearn needs a 64-bit Python; $(PYTHON) is 32-bit" >&2; exit 2; }
	@test -x $(BIN)/python || "$(PYTHON)" -m venv $(VENV) || { rm -rf $(VENV); echo "could not create $(VENV); on Debian: apt install python3-venv" >&2; exit 2; }
	$(BIN)/python -m pip install --quiet $(PIP_FLAGS) -c constraints.txt $(PIP_ARGS) -e '.[$(EXTRA)]'
	@touch $@

demo: $(DEMO_READY)
	$(BIN)/fogctl demo $(ARGS)

lint: $(READY)
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports

docs: $(READY)
	$(BIN)/python -m tools.reference
	$(BIN)/python -m tools.plots
	@$(MAKE) --no-print-directory site

site: $(READY)
	$(BIN)/python -m tools.reference --check
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

# lint and the site take one core, so they run beside the tests
check: $(READY)
	@$(MAKE) --no-print-directory -j2 pytest-check lint site

test: $(READY)
	@$(MAKE) --no-print-directory -j2 pytest-test lint

pytest-check: $(READY)
	$(PYTEST) -n auto --tier check tests/unit $(ARGS)

pytest-test: $(READY)
	$(PYTEST) -n $(WORKERS) --durations 10 $(TESTS) $(ARGS)

SOURCE_SERVERS := build/mediamtx/.ready build/node-red/.ready
WITH_MEDIAMTX := FOGLEARN_MEDIAMTX=$(CURDIR)/build/mediamtx/bin/mediamtx
WITH_SOURCE_SERVERS := $(WITH_MEDIAMTX) FOGLEARN_NODE_RED=$(CURDIR)/build/node-red/node_modules/.bin/node-red

test-rest: $(READY) $(SOURCE_SERVERS)
	$(WITH_SOURCE_SERVERS) $(PYTEST) -n $(WORKERS) --durations 10 --part rest $(NO_SKIPS) $(ARGS)

test-claims: $(READY) $(SOURCE_SERVERS)
	$(WITH_SOURCE_SERVERS) $(PYTEST) -n $(WORKERS) --tier chaos $(NO_SKIPS) $$(grep -v '^#' tests/claims.txt) $(ARGS)

test-ui: $(READY)
	@command -v chromium >/dev/null || { echo "make test-ui needs Chromium: apt install chromium" >&2; exit 2; }
	$(BIN)/python -m pytest --tier chaos tests/integration/fogctl/web tests/e2e/test_web_*.py $(ARGS)

$(CLUSTER_ENGINES)/.ready: tests/cluster/engines.txt
	@command -v micromamba >/dev/null || { echo "this target installs its servers from conda-forge, and needs micromamba on the PATH" >&2; exit 2; }
	micromamba create --quiet --yes --prefix $(@D) --override-channels --channel conda-forge --file $<
	@touch $@

test-cluster: $(READY) $(CLUSTER_ENGINES)/.ready
	$(BIN)/python -m pytest --tier chaos --cold tests/cluster $(ARGS)

bench-cluster: $(READY) $(CLUSTER_ENGINES)/.ready
	$(BIN)/python -m bench.cluster $(ARGS)

test-tutorials: $(READY)
	$(BIN)/python -m pytest --tier chaos tests/e2e/test_tutorials.py $(ARGS)

build/mediamtx/.ready: tests/sources/conda.txt
	@command -v micromamba >/dev/null || { echo "this target installs mediamtx from conda-forge, and needs micromamba on the PATH" >&2; exit 2; }
	rm -rf $(@D)
	$(CONDA_CREATE) $(CURDIR)/$(@D) --file $<
	@touch $@

build/node-red/.ready: tests/sources/npm.txt
	@command -v npm >/dev/null || { echo "this target installs Node-RED, and needs Node.js 26 and npm" >&2; exit 2; }
	rm -rf $(@D)
	npm install --prefix $(@D) --loglevel error --ignore-scripts --no-audit --no-fund --no-update-notifier $$(cat $<)
	@touch $@

test-sources: $(READY) $(SOURCE_SERVERS)
	$(WITH_SOURCE_SERVERS) $(BIN)/python -m pytest --tier chaos tests/sources $(ARGS)

build/home-assistant/.ready: tests/home_assistant/requirements.txt
	@command -v micromamba >/dev/null || { echo "this target installs Python 3.14 from conda-forge, and needs micromamba on the PATH" >&2; exit 2; }
	rm -rf $(@D)
	$(CONDA_CREATE) $(CURDIR)/$(@D) python=3.14 pip
	$(@D)/bin/python -m pip install --quiet --no-compile $(PIP_ARGS) -r $<
	@touch $@

test-home-assistant: $(READY) build/home-assistant/.ready
	FOGLEARN_HOME_ASSISTANT=$(CURDIR)/build/home-assistant/bin/python $(BIN)/python -m pytest --tier chaos $(NO_SKIPS) tests/home_assistant $(ARGS)

# ARGS go to the camera's benchmark, which then runs alone
bench-sources: $(READY) build/mediamtx/.ready
	$(WITH_MEDIAMTX) $(BIN)/python -m bench.sources.camera $(ARGS)
	$(if $(ARGS),,$(BIN)/python -m bench.sources.sensor)

bench-node: $(READY) build/mediamtx/.ready
	$(WITH_MEDIAMTX) $(BIN)/python -m bench --only $(or $(PARTS),node-sensors node-silence node-cameras node-still)

bench-takeover: $(READY) build/mediamtx/.ready
	$(WITH_MEDIAMTX) $(BIN)/python -m bench.small_node.takeover

soak-node: $(READY) build/mediamtx/.ready
	$(WITH_MEDIAMTX) $(BIN)/python -m bench.small_node.hall $(ARGS)

# Flower's pins conflict with the tested versions, so it gets an environment of its own
build/flower/.ready: tests/flower/requirements.txt
	"$(or $(PYTHON),python3)" -m venv build/flower
	build/flower/bin/python -m pip install --quiet --no-compile $(PIP_ARGS) -r $<
	@touch $@

test-flower: $(READY) build/flower/.ready
	FOGLEARN_PYTHON=$(CURDIR)/build/flower/bin/python $(BIN)/python -m pytest --tier chaos tests/flower $(ARGS)

# NVIDIA's torch for JetPack 6 needs Python 3.10, so a Learner's process must run on it
CONDA_CREATE := micromamba create --quiet --yes --override-channels --channel conda-forge --prefix
ON_PYTHON310 := tests/python310/test_python310.py $(addprefix tests/integration/learning/training/backends/,test_learner_backend.py test_breakpoints.py)

build/python310/.ready: tests/python310/requirements.txt
	@test -n "$(PYTHON310)" || command -v micromamba >/dev/null || { echo "this target needs Python 3.10: say PYTHON310=/path/to/python3.10, or put micromamba on the PATH" >&2; exit 2; }
	rm -rf $(@D)
	$(if $(PYTHON310),"$(PYTHON310)" -m venv $(@D),$(CONDA_CREATE) $(CURDIR)/$(@D) python=3.10 pip)
	$(@D)/bin/python -m pip install --quiet --no-compile $(PIP_ARGS) -r $<
	@touch $@

test-python310: $(READY) build/python310/.ready
	FOGLEARN_PYTHON=$(CURDIR)/build/python310/bin/python $(BIN)/python -m pytest --tier chaos $(ON_PYTHON310) $(ARGS)

build/python310-torch/.ready: $(wildcard tests/python310/*.txt)
	@command -v micromamba >/dev/null || { echo "this target installs Python 3.10 and torch from conda-forge, and needs micromamba on the PATH" >&2; exit 2; }
	rm -rf $(@D)
	$(CONDA_CREATE) $(CURDIR)/$(@D) --file tests/python310/torch-conda.txt
	$(@D)/bin/python -m pip install --quiet $(PIP_ARGS) -r tests/python310/torch-pip.txt
	@touch $@

test-python310-torch: $(READY) build/python310-torch/.ready
	FOGLEARN_PYTHON=$(CURDIR)/build/python310-torch/bin/python $(BIN)/python -m pytest --tier chaos --cold tests/python310 \
		$(addprefix tests/integration/learning/,training/backends/test_private_code.py serving/export/test_learners.py) $(ARGS)

# Raspberry Pi OS 12 and 13 have Python 3.11 and 3.13
build/python311/.ready build/python313/.ready: build/python3%/.ready:
	@test -n "$(PYTHON3$*)" || command -v micromamba >/dev/null || { echo "this target needs Python 3.$*: say PYTHON3$*=/path/to/python3.$*, or put micromamba on the PATH" >&2; exit 2; }
	rm -rf $(@D)
	$(if $(PYTHON3$*),"$(PYTHON3$*)" -m venv $(@D),$(CONDA_CREATE) $(CURDIR)/$(@D) python=3.$* pip)
	@touch $@

test-python311 test-python313: test-python3%: build/python3%/.ready
	@test "$$(git rev-parse --is-shallow-repository)" = false || { echo "pip can make git fork without end in a shallow clone: git fetch --unshallow" >&2; exit 2; }
	build/python3$*/bin/python -m venv --clear build/node3$*
	build/node3$*/bin/python -m pip install --quiet --no-compile $(PIP_ARGS) $$(grep -E '^(pytest|hypothesis)==' constraints.txt) \
		"foglearn[sensor-demo,video] @ git+file://localhost$(CURDIR)@$$(git rev-parse HEAD)"
	build/node3$*/bin/python -m pytest --tier chaos $(NO_SKIPS) tests/e2e/test_sensor_demo.py::test_the_sensor_demo_leads_from_a_recording_to_an_alarm \
		tests/unit/agent/sources/test_video_frames.py tests/integration/agent/sources/test_camera.py tests/integration/agent/sources/test_http_camera.py $(ARGS)

# this build replaces the module onnxruntime, so it gets a folder of its own, which comes first on the path
build/openvino/.ready: tests/openvino/requirements.txt | $(READY)
	$(BIN)/python -m pip install --quiet --upgrade --no-deps --target build/openvino $(PIP_ARGS) -r $<
	@touch $@

test-openvino: $(READY) build/openvino/.ready
	ORT_DISABLE_TELEMETRY=1 PYTHONPATH=$(CURDIR)/build/openvino $(BIN)/python -m pytest --tier chaos --cold tests/openvino $(ARGS)

test-models: $(READY)
	HF_HUB_DISABLE_TELEMETRY=1 $(BIN)/python -m pytest --tier chaos --cold tests/models $(ARGS)

test-floors: build/python311/.ready
	build/python311/bin/python tests/floors/run.py --pip-args="$(PIP_ARGS)" -- $(ARGS)

test-newest:
	"$(or $(PYTHON),python3)" tests/newest/run.py --pip-args="$(PIP_ARGS)" -- $(ARGS)

digests: $(READY)
	$(BIN)/python -m bench.digests $(if $(BASE),--base "$(BASE)") $(ARGS)

screens: $(READY)
	RECORD_SCREENS=1 $(BIN)/python -m pytest --tier chaos tests/integration/fogctl/test_screens.py

screenshot: $(READY)
	$(BIN)/python -m tools.alarms_screenshot

bench: $(READY)
	$(BIN)/python -m bench $(ARGS)

bench-peers: $(READY)
	$(BIN)/python -m bench.peers --pip-args="$(PIP_ARGS)" $(ARGS)

bench-unequal: $(READY)
	$(BIN)/python -m bench.unequal $(ARGS)

bench-links: $(READY)
	$(BIN)/python -m bench.links $(ARGS)

bench-loop: $(READY)
	$(BIN)/python -m bench.loop $(ARGS)

bench-scale: $(READY)
	$(BIN)/python -m bench.scale core tables live live-job $(ARGS)

chaos: $(READY)
	@$(MAKE) --no-print-directory -j1 $(CHAOS)

chaos-simulated: $(READY)
	$(CAMPAIGN) --schedules 5000

chaos-split: $(READY)
	$(CAMPAIGN) --schedules 1000 --only split-serving

chaos-live: $(READY)
	$(BIN)/python -m bench.chaos --minutes 25 --first $(SEED) $(ARGS)

chaos-team: $(READY)
	$(BIN)/python -m bench.chaos --team --singles 1 --first $(SEED)

chaos-serving: $(READY)
	$(BIN)/python -m bench.chaos.serving

chaos-restart: $(READY)
	$(BIN)/python -m bench.chaos.serving.restart

test-slow: $(READY)
	$(PYTEST) -n auto --tier chaos --cold tests/unit tests/integration tests/compat

test-slow-live: $(READY)
	$(PYTEST) -n auto --tier chaos --cold $(LIVE)

soak: $(READY) build/mediamtx/.ready
	$(WITH_MEDIAMTX) $(BIN)/python -m bench.soak $(ARGS)

attacks: $(READY)
	$(BIN)/python -m bench.attacks $(ARGS)

# pip and the standard library are all that the build needs
# pip picks dependencies for the Python that runs it, and the oldest one needs the most
build/pip/bin/pip:
	"$(or $(PYTHON311),$(PYTHON),python3)" -m venv build/pip

packages: build/pip/bin/pip
	build/pip/bin/python deploy/debian/build.py --arch "$(ARCH)" --python $(PY) $(if $(TORCH),--torch $(TORCH)) --pip-args="$(PIP_ARGS)"

test-packages: $(READY) packages
	$(BIN)/python -m pytest --tier chaos $(NO_SKIPS) -s tests/packages --ignore tests/packages/test_arm.py $(ARGS)

arm: $(READY)
	$(MAKE) packages PY=3.11
	$(MAKE) packages ARCH=arm64 TORCH=none
	BOARD_PYTHON=$(PY) $(BIN)/python -m pytest --tier chaos $(NO_SKIPS) -s tests/packages/test_arm.py $(ARGS)

release-check: $(READY)
	@$(BIN)/python -m tools.release_check $(TIERS)

clean:
	rm -rf .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache build dist out *.egg-info
	find . -path ./$(VENV) -prune -o -path ./.peers -prune -o -name __pycache__ -type d -print0 | xargs -0 rm -rf
