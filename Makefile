# better-compute: `make help` lists the targets. Needs Python, make and git; everything else comes from the hash locks.
SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
# The environment of the system tests and the benches. It has the packages' Python, which only micromamba can fetch.
PACKAGED ?= $(if $(shell command -v micromamba),build/packaged,$(VENV))
# Trust the system's certificates, which may include the CA of an inspecting proxy.
export UV_SYSTEM_CERTS ?= 1
# Many container images set it. Each process of the demo, the tests and the benches would compile all that it imports.
unexport PYTHONDONTWRITEBYTECODE
UV := VIRTUAL_ENV=$(CURDIR)/$(VENV) $(BIN)/uv
# Each prints one line a figure; together they take nearly two hours on 2 quiet cores.
BENCHES := scale_connect scale_ratios continuous_backup database_growth events webhooks journal bcd_idle site_agent bmc_status deploy_image tunnel placement instances vm_growth guest_start pools forwarding private_network floating_address network_members bookings booking_room ledger gpu_calendar machine_list machine_rollout console portal openstack caller_limit client_import herd herd_sim overload timings
# The folder of the commit that the benches compare with. A name such as HEAD~1 moves, so the hash is used.
EARLIER := $(if $(AGAINST),$(PACKAGED)/against/$(or $(shell git rev-parse --verify --quiet --short=12 '$(AGAINST)^{commit}'),$(error AGAINST=$(AGAINST) is no commit of this repository)))
JOBS ?= $(shell nproc 2>/dev/null || echo 2)
# One test process more than cores: tests often wait for other processes. Most long runs only compute.
TEST_JOBS ?= $(shell expr $(JOBS) + 1)
# A file's tests stay on one worker, so that its fixtures are built once. tests/schedule.py orders the files.
BY_FILE := -n $(TEST_JOBS) --dist loadfile --no-loadscope-reorder
BY_TEST := -n $(JOBS) --maxschedchunk 1 --timeout 3600 $(addprefix --slice ,$(SLICE))
# Which seeds `make test-search` tries. Each day has its own.
ROUND ?= $(shell date -u +%y%m%d)
SKIPPED := build/skipped.txt

# What `make sim` runs: one seed or a range (1..200), a scenario's name or file.
SEED ?= 1
SCENARIO ?= all

.PHONY: help setup packaged demo terminal wheel release release-check test test-skipped test-system test-long test-pages test-search durations overlap test-tpm test-ceph api-tools rack-setup test-rack test-host sim check format golden proto fuzz mutation bench bench-peers docs site pictures lock clean

help:  ## this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  make %-13s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

# An environment whose Python is too old is made again.
$(VENV)/.uv: requirements/setup.lock .python-version
	@$(BIN)/python -c "import sys; sys.exit(sys.version_info < ($$(tr . , < .python-version)))" 2>/dev/null || \
	  { python=$$($(PYTHON) packaging/find-python); "$$python" -m venv $(if $(wildcard $(VENV)/pyvenv.cfg),--clear) $(VENV); }
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --require-hashes -r requirements/setup.lock
	@touch $@

$(VENV)/.runtime: $(VENV)/.uv requirements/runtime.lock pyproject.toml
	$(UV) pip install --quiet --require-hashes -r requirements/runtime.lock
	$(UV) pip install --quiet --no-deps --no-build-isolation --editable .
	@touch $@

$(VENV)/.dev: $(VENV)/.runtime requirements/dev.lock
	$(UV) pip install --quiet --require-hashes -r requirements/dev.lock
	@touch $@

# All else works without the browser's terminal, so it is tried once and may fail. `make terminal` tries again.
$(VENV)/.terminal: packaging/fetch-terminal | $(VENV)/.runtime
	$(BIN)/python packaging/fetch-terminal || true
	@touch $@

build/python/bin/python3: requirements/python.lock packaging/build-release tests/packaged_python.py | $(VENV)/.uv
	rm -rf build/python build/packaged
	$(BIN)/python -m tests.packaged_python build/python

build/packaged/.dev: build/python/bin/python3 requirements/setup.lock requirements/runtime.lock requirements/dev.lock pyproject.toml
	$< -m venv $(@D)
	$(UV) pip install --quiet --python $(@D) --require-hashes $(addprefix -r ,$(filter %.lock,$^))
	$(UV) pip install --quiet --python $(@D) --no-deps --no-build-isolation --editable .
	@touch $@

packaged: $(VENV)/.dev $(PACKAGED)/.dev  ## build/packaged: the environment with the packages' Python; needs micromamba
	@[ $(PACKAGED) = build/packaged ] || echo "note: this uses the Python of $(PACKAGED); that of the packages needs micromamba" >&2

setup: $(VENV)/.dev $(VENV)/.terminal  ## the environment for development, from the hash locks

demo: $(VENV)/.runtime $(VENV)/.terminal  ## control plane, three real nodes, and simulated instances, GPUs and machines; ONCE=1 ends after the first full round
	$(BIN)/better-compute dev --showcase $(if $(ONCE),--once)

terminal: $(VENV)/.runtime  ## fetch xterm.js and noVNC, the terminal and the screen of the web console, by their hashes
	$(BIN)/python packaging/fetch-terminal

wheel: terminal  ## a wheel in dist/, with that terminal
	$(BIN)/python -m hatchling build --target wheel

release: terminal  ## a new dist/: that wheel, the archive of bcd, .deb and .rpm packages, the shops' modules, and SHA256SUMS
	rm -rf dist
	$(BIN)/python -m hatchling build --target wheel
	$(BIN)/python packaging/build-packages
	$(BIN)/python packaging/build-shop-modules
	cd dist && sha256sum -- * > SHA256SUMS

release-check: $(VENV)/.dev  ## all that a release must pass; it goes on where it stopped. ONLY= some steps; LIST=1 shows all; SINCE= an earlier commit that counts; needs root
	@PATH="$$PATH:$(CURDIR)/build/programs/bin" $(BIN)/python -m tests.release_check $(if $(LIST),--list) $(addprefix --only ,$(ONLY)) $(addprefix --since ,$(SINCE)) $(addprefix --records ,$(RECORDS))

test: $(VENV)/.dev $(VENV)/.terminal  ## the tests that run in process, and a smoke test of each capability: 5 minutes on 2 cores
	$(BIN)/python -m pytest $(BY_FILE) --suite quick --list-skipped=$(SKIPPED) $(PYTEST_ARGS)

test-skipped: $(VENV)/.dev  ## the tests that the last `make test` skipped, once you have installed their programs
	@[ -e $(SKIPPED) ] || { echo "run make test first: it lists the tests that it skips" >&2; exit 2; }
	if [ -s $(SKIPPED) ]; then $(BIN)/python -m pytest $(BY_FILE) @$(SKIPPED); fi

test-system: packaged $(VENV)/.terminal build/schemathesis/.installed  ## real processes, kills, the browser, hosts and the linters; ALL=1 adds the deferred tests; SLICE=1/4 runs a quarter
	$(PACKAGED)/bin/python -m pytest $(BY_FILE) --suite system $(if $(ALL),--all) $(addprefix --slice ,$(SLICE)) $(PYTEST_ARGS)

test-long: packaged $(VENV)/.terminal api-tools build/peers/.installed build/openstack/.collection build/patroni/.unpacked  ## the slow regression tests; SLICE=1 to 10 runs a tenth of them
	$(PACKAGED)/bin/python -m pytest $(BY_TEST) -m long $(PYTEST_ARGS)

test-pages: packaged $(VENV)/.terminal api-tools build/openstack/.collection build/patroni/.unpacked  ## every test that reads a page of the manual, also the long ones
	files=$$($(BIN)/python -m tests.page_readers); $(PACKAGED)/bin/python -m pytest $(BY_TEST) -m '' $$files $(PYTEST_ARGS)

test-search: packaged  ## look for new faults with fresh seeds; ROUND= repeats a day's seeds; SLICE=1 to 10
	BC_TEST_ROUND=$(ROUND) $(PACKAGED)/bin/python -m pytest $(BY_TEST) -m search $(PYTEST_ARGS)

durations: $(VENV)/.dev  ## record how long the tests took that have run here; that orders the files and balances the slices
	$(BIN)/python -m tests.durations

# The folders whose tests run the product in their own process, where `make overlap` sees what it does.
IN_PROCESS := $(addprefix tests/,backups images instances migration network openstack storage unit/controllers) \
  $(addprefix --ignore tests/,instances/greedy instances/shop_modules openstack/test_tofu.py)

overlap: packaged  ## choose anew which in-process system tests are deferred; an hour on 2 cores
	rm -rf build/overlap
	$(PACKAGED)/bin/python -m pytest $(BY_FILE) --suite quick -p tests.deferred.overlap $(PYTEST_ARGS)
	$(PACKAGED)/bin/python -m pytest $(BY_FILE) --suite system --all -p tests.deferred.overlap $(IN_PROCESS) $(PYTEST_ARGS)
	$(PACKAGED)/bin/python -m tests.deferred.overlap

test-tpm: $(VENV)/.dev build/python/bin/python3  ## nodes whose keys are in a TPM, in a Debian 13 root that the first run makes; needs root
	VENV=$(VENV) tests/tpm/run

test-ceph: $(VENV)/.dev build/python/bin/python3  ## the storage agent on Debian 13's Ceph, in a root that the first run makes; needs root
	VENV=$(VENV) tests/ceph/run

# Others' programs that tests run, each in an environment of its own.
build/%/.installed: requirements/%.lock $(VENV)/.uv
	$(UV) venv --quiet --allow-existing --python $(BIN)/python $(@D)
	$(UV) pip install --quiet --python $(@D) --require-hashes -r $<
	@touch $@

# The bundle `ansible` has a hundred collections in 20,000 files, and the tests need one.
build/openstack/.collection: requirements/openstack-collection.lock build/openstack/.installed
	rm -rf $(@D)/bundle $(@D)/ansible_collections
	$(BIN)/python -m pip download --quiet --no-deps --require-hashes -r $< --dest $(@D)/bundle
	$(BIN)/python -c 'import sys, zipfile; z = zipfile.ZipFile(sys.argv[1]); z.extractall("$(@D)", [n for n in z.namelist() if n.startswith("ansible_collections/openstack/cloud/")])' $(@D)/bundle/*.whl
	rm -r $(@D)/bundle
	@touch $@

build/patroni/.unpacked: requirements/patroni.lock $(VENV)/.uv
	rm -rf $(@D)
	$(UV) pip install --quiet --no-deps --require-hashes -r $< --target $(@D)
	@touch $@

api-tools: build/schemathesis/.installed build/generator/.installed  ## the programs that test the API against its document

rack-setup: $(VENV)/.dev build/sushy/.installed  ## install the programs of test-rack, and build its ramdisk and image; needs root
	$(BIN)/python -m tests.rack.builds --install

test-rack: packaged build/sushy/.installed  ## deploy and wipe machines with real firmware in QEMU; ONLY= one part; needs root
	VENV=$(PACKAGED) ONLY=$(ONLY) tests/rack/run $(PYTEST_ARGS)

test-host: packaged  ## instances on a stock Debian 13 with KVM, in QEMU; ONLY= some parts; needs root
	VENV=$(PACKAGED) ONLY=$(ONLY) tests/stock_host/run

sim: packaged  ## simulate seeded faults on virtual time: SEED=7 or SEED=1..200, SCENARIO=name or file.toml
	$(PACKAGED)/bin/better-compute sim run --seed $(SEED) --scenario $(SCENARIO)

check: $(VENV)/.dev  ## lint, types, import contracts, protocol lint and breaking changes
	$(BIN)/python -m pytest -q -p no:cacheprovider -n 0 tests/tidy

format: $(VENV)/.dev  ## format the code
	$(BIN)/ruff check --fix-only --quiet
	$(BIN)/ruff format --quiet
	$(BIN)/deno fmt --quiet --config src/bettercompute/console/deno.json src/bettercompute/console/web/*.js src/bettercompute/console/web/portal/*.js

golden: $(VENV)/.dev  ## rewrite the expected output in tests/stories; read the diff before you commit it
	$(BIN)/python -m tests.stories.rewrite

proto: $(VENV)/.dev  ## regenerate the code of proto/
	$(BIN)/python -m proto.generate

$(VENV)/.fuzz: $(VENV)/.dev requirements/fuzz.lock
	$(UV) pip install --quiet --require-hashes -r requirements/fuzz.lock
	@touch $@

fuzz: $(VENV)/.fuzz  ## fuzz the parsers with atheris; SECONDS=60 each, TARGET= one of them
	$(BIN)/python -m tests.fuzz.run $(or $(TARGET),all) $(or $(SECONDS),60)

$(VENV)/mutation/.installed: $(VENV)/.dev requirements/mutation.lock
	$(UV) pip install --quiet --target $(VENV)/mutation --require-hashes -r requirements/mutation.lock
	@touch $@

mutation: $(VENV)/mutation/.installed  ## change the rules of sessions and commands one by one; a test must notice: docs/internals/testing.md, "Mutation tests"
	PYTHONPATH=$(VENV)/mutation $(BIN)/python -m mutmut run --max-children $(JOBS)
	PYTHONPATH=$(VENV)/mutation $(BIN)/python -m mutmut results

OPTIONS_scale_connect = $(addprefix --nodes ,$(NODES)) $(addprefix --repeats ,$(REPEATS)) $(addprefix --against ,$(EARLIER))
OPTIONS_scale = --steps idle,script $(OPTIONS_scale_connect)
OPTIONS_vm_growth = $(addprefix --repeats ,$(REPEATS)) $(addprefix --against ,$(EARLIER))
bench: packaged $(if $(AGAINST),$(EARLIER)/.venv/.dev)  ## the figures of bench/README.md, as JSON lines; BENCHES= some of them; QUICK=1 only shows that the benches run; scale and scale_connect take NODES=, REPEATS= and AGAINST=
	@$(foreach name,$(BENCHES),$(PACKAGED)/bin/python bench/$(name).py $(if $(QUICK),--quick) $(OPTIONS_$(name));)

bench-peers: packaged $(if $(AGAINST),$(EARLIER)/.venv/.dev,build/peers/.installed)  ## beside OpenSSH, Salt, ClusterShell, Ansible, JetStream, restic and virsh; ONLY= some parts; AGAINST= a commit to compare with
	@$(PACKAGED)/bin/python -m bench.peers $(if $(QUICK),--quick) $(addprefix --only ,$(ONLY)) $(addprefix --repeats ,$(REPEATS)) $(addprefix --against ,$(EARLIER))

# An earlier commit with today's benches and Python, installed from its own locks. It is compiled now, so that its first turn does not pay for that.
ifdef AGAINST
$(EARLIER)/.venv/.dev: | packaged
	mkdir -p $(EARLIER) && git archive $(notdir $(EARLIER)) | tar -x -C $(EARLIER)
	rm -rf $(EARLIER)/bench && ln -sr bench $(EARLIER)/bench
	$(PACKAGED)/bin/python -m compileall -q $(EARLIER)/src
	$(MAKE) -C $(EARLIER) PYTHON=$(abspath $(PACKAGED)/bin/python) VENV=.venv .venv/.dev
endif

docs: $(VENV)/.dev  ## the generated pages of docs/
	$(BIN)/python -m docs.generate

site: build/site/.installed  ## the manual as web pages with a search, in build/html/
	build/site/bin/python -m sphinx --quiet --fail-on-warning --doctree-dir build/site/trees docs build/html

pictures: $(VENV)/.dev  ## the pictures of the web console in docs/; needs chromium, and the font Inter
	$(BIN)/python -m docs.pictures

lock:  ## recompile the hash locks from the ranges in pyproject.toml; UPGRADE=1 takes the newest versions
	@compile="$(BIN)/uv pip compile --quiet --universal --generate-hashes --no-emit-index-url --no-header $(if $(UPGRADE),--upgrade) --python-version $$(cat .python-version)"; \
	$${compile% *} 3.10 requirements/conda.in -o requirements/conda.lock; \
	$$compile requirements/setup.in -o requirements/setup.lock; \
	$$compile pyproject.toml --group build -o requirements/runtime.lock; \
	$$compile pyproject.toml --group dev -o requirements/dev.lock; \
	$$compile requirements/fuzz.in -o requirements/fuzz.lock; \
	$$compile requirements/sushy.in -o requirements/sushy.lock; \
	$$compile requirements/schemathesis.in -o requirements/schemathesis.lock; \
	$$compile requirements/generator.in -o requirements/generator.lock; \
	$$compile requirements/site.in -o requirements/site.lock; \
	$$compile requirements/peers.in -o requirements/peers.lock; \
	$$compile requirements/openstack.in -o requirements/openstack.lock; \
	$$compile --no-deps requirements/openstack-collection.in -o requirements/openstack-collection.lock; \
	$$compile --no-deps requirements/patroni.in -o requirements/patroni.lock; \
	$$compile requirements/mutation.in --constraint requirements/dev.lock -o requirements/mutation.lock

clean:  ## remove the environment and all caches
	rm -rf $(VENV) build/conda build/packaged build/python src/bettercompute/console/web/terminal mutants .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache
