# SPDX-License-Identifier: Apache-2.0
# What there is to do here; `make` alone lists it. contributing/setup.md explains the set-up.

PYTHON ?= python3
ARGS ?=
REQUIRE ?=
PROFILE ?= long
VERSION ?=
ENVIRONMENT ?= newest

RUN := $(PYTHON) tools/run.py
# Programs run on the newest vLLM, unless ARGS names a backend that needs MORI's environment.
ON_MORI := $(strip $(foreach name,embedded standalone distributed,$(findstring $(name),$(ARGS))))
RUN_MAIN := $(RUN) --profile $(if $(ON_MORI),best,newest)
ON_CPU := $(filter --cpu,$(ARGS))
S3_SERVER := tools/setup_conda.sh seaweedfs weed

.DEFAULT_GOAL := help
.PHONY: help setup quick test test-all next prove soak faults gpu demo bench check lint \
	diagram docs site clean

help:  ## list the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## (.*)/make \1\t\2/' | expand -t 16

setup:  ## create or update the environments (REQUIRE="mori plain newest": all or fail)
	@$(PYTHON) tools/setup.py --require "$(REQUIRE)"

test:  ## in five minutes: one environment, ruff, and the tests of plain pytest (ARGS="..." for pytest)
	@$(PYTHON) tools/setup.py --only newest
	$(RUN) --profile newest -- ruff format --check .
	$(RUN) --profile newest -- ruff check .
	$(RUN) --profile newest -- python -m pytest -q -n auto --dist loadfile \
		--max-worker-restart 0 $(ARGS)

quick: test  ## another name for it

test-all: check  ## check, and run all tests with each supported release of vLLM (ARGS="..." for pytest)
	@$(S3_SERVER)
	$(PYTHON) tools/run_tests.py $(ARGS)

next: setup  ## judge another release of vLLM (VERSION=0.35.0; default: the newest) or MORI (MORI=1.2.5)
ifdef MORI
	@$(PYTHON) tools/next_release.py --mori "$(MORI)" -- python -m pytest \
		$(or $(ARGS),tests/embedded tests/standalone tests/distributed)
else ifdef ARGS
	@$(PYTHON) tools/next_release.py --vllm "$(VERSION)" -- python -m pytest $(ARGS)
else
	@$(PYTHON) tools/next_release.py --vllm "$(VERSION)"
endif

prove: setup  ## property tests, exhaustive search and mutants (PROFILE=nightly: 100,000 examples)
	@$(RUN) --profile newest -- python tools/prove.py --profile $(PROFILE) $(ARGS)

soak: setup  ## new random scenarios in the simulator, or with ARGS="--engines" on real engines
	@$(RUN) --profile $(ENVIRONMENT) -- python tests/soak $(ARGS)

faults: setup  ## break servers, networks and hosts while engines answer (ARGS="--only ...")
	@$(S3_SERVER)
	@$(RUN) --profile mori -- python tests/faults/run_faults.py $(ARGS)

gpu:  ## with the Python that has vLLM: test and measure on a GPU (ARGS="--minutes 10", or "--cpu")
ifdef ON_CPU
	@$(PYTHON) tools/setup.py --only newest
	@$(RUN) --profile newest -- python tools/gpu_report.py $(ARGS)
else
	@$(PYTHON) tools/gpu_report.py $(ARGS)
endif

demo:  ## set up one environment and show an answer restored by umbp (ARGS="--backend embedded")
	@$(PYTHON) tools/setup.py --only $(if $(ON_MORI),mori,newest)
	@$(RUN_MAIN) -- umbp demo $(ARGS)

bench: setup  ## set up and run the benchmarks, which print ratios (ARGS="..." for each of them)
	@status=0; for script in benchmarks/[!_]*.py; do \
		$(RUN) --profile newest -- python $$script $(ARGS) || status=1; \
	done; exit $$status

check: setup lint site  ## set up, then formatting, style, types, import contracts and the site
	$(RUN) --profile best -- mypy
	$(RUN) --profile newest -- lint-imports

lint: setup  ## formatting and style alone
	$(RUN) --profile best -- ruff format --check .
	$(RUN) --profile best -- ruff check .

diagram: setup  ## write contributing/lifecycle.md, with the state diagrams, from the tables in the code
	@$(RUN) --profile best -- python tools/lifecycle_page.py > contributing/lifecycle.md.new \
		&& mv contributing/lifecycle.md.new contributing/lifecycle.md \
		|| { rm -f contributing/lifecycle.md.new; exit 1; }

docs: diagram  ## write all generated pages, the tables of figures, the dashboard and the alerts
	$(RUN) --profile best -- python tools/options_page.py docs/options.md
	$(RUN) --profile best -- python tools/metrics_page.py docs/metrics.md
	$(RUN) --profile best -- python tools/dashboard_json.py dashboards/umbp.json
	$(RUN) --profile best -- python tools/alerts_yml.py deploy/alerts.yml
	$(RUN) --profile best -- python tools/patches_page.py contributing/patches.md
	$(RUN) --profile best -- python tools/figures.py .

site: setup  ## write the documentation as a site to build/site; a broken link fails
	@NO_MKDOCS_2_WARNING=1 $(RUN) --profile newest -- mkdocs build --strict

clean:  ## remove the environments, the built libraries and the caches
	rm -rf .envs .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache build \
		umbp.egg-info
