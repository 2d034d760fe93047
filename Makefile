# To begin, run `make demo` and `make test`. Both need only make and Python 3.11 or newer.
SHELL := /bin/sh
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.made-from-lock
DOCS_VENV := $(VENV)/docs
PATRONI_VENV := $(VENV)/patroni
# Workers for two cores: tests with real servers wait half of the time. Whole sites need more processor time each.
test: JOBS ?= 4
test-slow coverage soak: JOBS ?= 3
scenarios containers: JOBS ?= 2
TESTS = $(BIN)/python -m pytest -n $(JOBS) --durations 15
# One worker runs a whole file, whose tests share servers. tests/conftest.py puts the slow folders first.
BY_FILE := --dist loadfile --no-loadscope-reorder
# Without compiled modules, each process of the tests and of the demo would compile the source anew.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help venv compile demo test test-bundled minimal-debian test-all test-plan test-slow containers scenarios \
  durations lint format soak soak-scenarios simulation chaos histories lives weather torture bench coverage patroni \
  docs reference screenshots release package audit lock clean

help:  ## list the targets
	@sed -n 's/^\([a-z-]*\):.*## /\1 /p' Makefile | while read -r target text; do \
	  printf '  make %s' "$$target"; echo "$$text" | fold -s -w 57 | sed 's/^/\t/; s/ $$//'; done | expand -t 23

venv: $(STAMP)  ## create the virtual environment from requirements.lock

define REQUIRE_PYTHON
	@command -v $(PYTHON) >/dev/null 2>&1 || \
	  { echo "error: $(PYTHON) was not found"; echo "hint: install Python 3.11 or newer, or name it: make PYTHON=/path/to/python3"; exit 1; } >&2
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
	  { echo "error: $(PYTHON) is older than Python 3.11: $$($(PYTHON) --version 2>&1)"; \
	    echo "hint: install Python 3.11 or newer, or name it: make PYTHON=python3.12"; exit 1; } >&2
	@$(PYTHON) -c 'import venv, ensurepip' 2>/dev/null || \
	  { echo "error: $(PYTHON) has no venv module"; echo "hint: on Debian and Ubuntu: apt install python3-venv"; exit 1; } >&2
endef

# A stamp file, not the folder: an interrupted installation is repeated. The source is compiled as in an installed
# package: with PYTHONDONTWRITEBYTECODE, each command would otherwise do that again.
$(STAMP): requirements.lock pyproject.toml
	$(REQUIRE_PYTHON)
	@echo "making the virtual environment in $(VENV) (once; about a minute)"
	@rm -rf $(VENV)
	@$(PYTHON) -m venv $(VENV)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --require-hashes --no-deps -r requirements.lock
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-build-isolation --no-deps --editable .
	@$(BIN)/python -m compileall -q -j 0 src
	@touch $@

compile: $(STAMP)  ## compile the WAL readers again after a change; until then they run as Python
	@$(BIN)/python hatch_build.py

demo: $(STAMP)  ## protect a sample database, destroy it and recover it
	@$(BIN)/threefold demo $(ARGS)

# Several workers that start at once would each compile all tests: the first run compiles them before.
test: $(STAMP)  ## run the quickest tests, in minutes; PYTEST="tests/kernel" runs all quick ones of a folder
	@[ -d tests/kernel/__pycache__ ] || $(BIN)/python -m pytest --collect-only -qq >/dev/null || true
	@$(TESTS) $(BY_FILE) --quickest -m "not (slow or scenarios or soak)" $(PYTEST)

test-bundled:  ## like test, with the release of Python that the package brings; needs micromamba
	@release=$$($(PYTHON) -c 'from tools.package.stages import PYTHON; print(PYTHON)') && folder=$(CURDIR)/build/python$$release && \
	  { [ -d $$folder ] || micromamba create --yes --quiet --prefix $$folder -c conda-forge python=$$release; } && \
	  $(MAKE) --no-print-directory test PYTHON=$$folder/bin/python3 VENV=$$folder-venv

minimal-debian: $(STAMP)  ## run demo and test on a new Debian with only make and Python, as root; ARGS=demo runs one
	@$(BIN)/python -m tools.suite.minimal_debian $(or $(ARGS),demo test)

test-all: compile patroni  ## run every test, as root, as a release needs; it resumes; PART=3 runs one, ARGS=--list shows them
	@$(BIN)/python -m tools.suite all $(if $(PART),--part $(PART)) $(ARGS)
	@$(if $(PART)$(findstring --list,$(ARGS))$(findstring --part,$(ARGS)),,$(BIN)/python -m bench.quick)

test-plan: $(STAMP)  ## show what CI runs for this commit, and how long that takes; CI_BASE=origin/main
	@$(BIN)/python -m tools.suite plan

test-slow: patroni  ## run the slow tests of an area: PYTEST=tests/protect/guard; all of them take hours
	@$(TESTS) $(BY_FILE) --split-long-files -m "slow and not (scenarios or podman or soak)" $(PYTEST)

scenarios: $(STAMP)  ## test failures of whole sites in network namespaces, as root; PYTEST="-k partition" selects some
	@$(TESTS) --dist loadgroup -m "scenarios and not soak" tests/system/scenarios $(PYTEST)

containers: $(STAMP)  ## build the image, and run it, the systemd units and the chart with Podman, as root
	@$(TESTS) $(BY_FILE) tests/system/containers $(PYTEST)

durations: $(STAMP)  ## write the durations that test-all or .ci/run measured to tests/durations.tsv
	@$(BIN)/python -m tools.suite durations

coverage: $(STAMP)  ## measure which lines and branches the quick tests run; PYTEST="-m slow tests/cli" selects others
	@rm -rf build/coverage && mkdir -p build/coverage
	-@$(BIN)/coverage run -m pytest -n $(JOBS) $(BY_FILE) --time-limit 1800 -m "not (slow or scenarios or soak)" $(PYTEST)
	@$(BIN)/coverage combine --quiet
	@$(BIN)/coverage html --quiet --directory build/coverage/html
	@$(BIN)/coverage report --skip-covered --sort=-miss

lint: $(STAMP)  ## check format, style, types and import contracts
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-cache

format: $(STAMP)  ## format the code, and apply the automatic fixes of ruff
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

soak: patroni  ## run the further seeds of the random tests, and the property tests with new examples
	@$(TESTS) --dist worksteal --hypothesis-profile soak --time-limit 0 -m "(soak or hypothesis) and not scenarios" $(PYTEST)

soak-scenarios: $(STAMP)  ## run the further seeds of the scenarios, as root
	@$(MAKE) --no-print-directory scenarios PYTEST="-m soak $(PYTEST)"

simulation: $(STAMP)  ## simulate the quorum log with new seeds until stopped; SEED=7 ARGS=-v repeats one
	@$(BIN)/python -m tests.system.simulation.soak $(if $(SEED),--seed $(SEED)) $(ARGS)

# WORLD=sites: two sites, three stores and the links between them; needs root and /dev/net/tun.
# WORLD=machine: the processes and disks of one machine; needs no privileges.
# WORLD=patroni: the fail-overs of a Patroni cluster; needs etcd.
WORLD ?= sites
CHAOS_sites := scenarios
CHAOS_machine := acceptance
CHAOS_patroni := patroni
chaos: $(STAMP) $(filter patroni,$(WORLD))  ## check that random failures lose no confirmed change; SEED=, ROUNDS=, WORLD=machine|patroni
	@$(BIN)/python -m tests.system.$(CHAOS_$(WORLD)).chaos $(if $(SEED),--seed $(SEED)) $(if $(ROUNDS),--rounds $(ROUNDS)) $(ARGS)

histories: $(STAMP)  ## check that random histories are recovered exactly; SEED=, COUNT=, MAJOR=, PROGRAM=
	@$(BIN)/python -m tests.system.differential $(if $(SEED),--seed $(SEED)) $(if $(COUNT),--count $(COUNT)) \
	  $(if $(MAJOR),--major $(MAJOR)) $(if $(PROGRAM),--program $(PROGRAM)) $(ARGS)

lives: $(STAMP)  ## check random lives of a system, with several disasters each; SEED=, COUNT=
	@$(BIN)/python -m tests.system.life $(if $(SEED),--seed $(SEED)) $(if $(COUNT),--count $(COUNT)) $(ARGS)

weather: $(STAMP)  ## check that HTTP faults of the stores lose no confirmed change; SEED=, ROUNDS=
	@$(BIN)/python -m tests.system.acceptance.http_faults $(if $(SEED),--seed $(SEED)) $(if $(ROUNDS),--rounds $(ROUNDS)) $(ARGS)

torture: $(STAMP)  ## test the storage server with random operations, kills and power failures; SEED=, OPERATIONS=
	@$(BIN)/python -m tests.system.torture.campaign $(if $(SEED),--seed $(SEED)) $(if $(OPERATIONS),--operations $(OPERATIONS)) $(ARGS)

bench: $(STAMP)  ## compare the speed with stock PostgreSQL tools on this machine
	@$(BIN)/python -m bench $(ARGS)

# Patroni and the generator of the site have environments of their own, which only some targets need.
$(DOCS_VENV)/.made-from-lock: tools/manual/requirements.lock
$(PATRONI_VENV)/.made-from-lock: tests/support/patroni/requirements.lock
$(DOCS_VENV)/.made-from-lock $(PATRONI_VENV)/.made-from-lock: $(STAMP)
	@$(PYTHON) -m venv --clear $(@D)
	@$(@D)/bin/python -m pip install --quiet --disable-pip-version-check --require-hashes --no-deps -r $(filter %.lock,$^)
	@touch $@

patroni: $(PATRONI_VENV)/.made-from-lock  ## install Patroni for the tests; they also need etcd

docs: $(DOCS_VENV)/.made-from-lock  ## build the manual as a site in build/site; a broken link fails it
	@$(BIN)/python -m tools.manual $(DOCS_VENV)/bin/zensical

reference: $(STAMP)  ## write the settings, findings and metrics from their definitions into docs/reference
	@$(BIN)/python -m tools.manual.renew

screenshots: $(STAMP)  ## take the manual's pictures of the CRM again; needs Chromium
	@$(BIN)/python -m pytest tools/manual/screenshots.py

release: $(STAMP)  ## build the sdist and the wheel in dist, and check them in a clean environment; needs a C compiler
	@$(BIN)/python -m tools.release dist

package:  ## build the Debian package and the archive in dist, with their own Python; needs gcc and dpkg
	$(REQUIRE_PYTHON)
	@PYTHONPATH=src $(PYTHON) -m tools.package $(ARGS)

# Without --strict, pip-audit also passes if it gets no information about a library.
audit:  ## check the locked libraries for known vulnerabilities; needs the advisories of the package index
	$(REQUIRE_PYTHON)
	@$(PYTHON) -m venv build/audit
	@build/audit/bin/python -m pip install --quiet --disable-pip-version-check --upgrade pip-audit
	@build/audit/bin/pip-audit --strict --disable-pip --require-hashes -r requirements.lock -r tools/image/requirements.lock $(ARGS)

# pip-compile cannot read dependency groups, so they are passed to it in files.
COMPILE := CUSTOM_COMPILE_COMMAND="make lock" $(BIN)/pip-compile --quiet --upgrade --strip-extras --allow-unsafe \
  --generate-hashes --no-emit-index-url --no-emit-find-links --no-emit-trusted-host
lock: $(STAMP)  ## pin the newest versions that pyproject.toml allows
	@$(BIN)/python -m pip install --quiet pip-tools
	@for group in dev docs patroni image; do $(BIN)/python -c "import tomllib; \
	  print(*tomllib.load(open('pyproject.toml', 'rb'))['dependency-groups']['$$group'], sep='\n')" > $(VENV)/$$group.in; done
	@$(COMPILE) --output-file requirements.lock pyproject.toml $(VENV)/dev.in
	@$(COMPILE) --output-file tools/manual/requirements.lock $(VENV)/docs.in
	@$(COMPILE) --output-file tests/support/patroni/requirements.lock $(VENV)/patroni.in
	@$(COMPILE) --output-file tools/image/requirements.lock $(VENV)/image.in
	@PYTHONPATH=src $(PYTHON) -m tools.package --lock

clean:  ## remove the virtual environment and caches
	rm -rf $(VENV) .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis dist build src/threefold/postgres/wal/_wal_readers_*
