# Each target installs what it needs into .venv, from hash-pinned lock files. See `make help`.

# The version in .python-version is the newest that the fuzzer supports. Everything else also runs on
# the image's. Each is tried, because a version manager's shim may not run.
PYTHON ?= $(or $(shell for python in python$$(cat .python-version) python3.15; do \
  $$python --version >/dev/null 2>&1 && echo $$python && break; done), python3)
VENV := .venv
BIN := $(VENV)/bin
CREATED := $(VENV)/.created
RUNTIME := $(VENV)/.runtime
DEV_ONLY := $(VENV)/.dev-only
DEV := $(VENV)/.installed
COMPILED := $(VENV)/.compiled
IMAGE ?= raftkv:dev
NODES ?= 3
SEEDS ?= 200
SIMULATE_ARGS ?=
FUZZ_SECONDS ?= 600
CHAOS_SECONDS ?= 300
CHAOS_SEED ?= 1
ENDURANCE_SECONDS ?= 3600
LONG_ARGS ?= tests
PYTEST_ARGS ?=
CHART_ARGS ?=
E2E_GROUP ?= basics
NETWORK_ARGS ?=
RUN_ARGS ?=
BENCH_ARGS ?=
# The one version number. `make version VERSION=1.2.3` copies a new one to the files that repeat it.
VERSION := $(shell sed -nE 's/^version = "(.*)"/\1/p' pyproject.toml)
# Where the image and the chart are published, such as registry.example.com/team.
REGISTRY ?=
REPOSITORY = $(shell echo $(if $(REGISTRY),$(REGISTRY)/)raftkv | tr A-Z a-z)
# twine accepts this option only for PyPI. Clear it if TWINE_REPOSITORY_URL names another index.
TWINE_ARGS ?= --skip-existing
# One more than there are cores, because tests of real processes mostly wait.
WORKERS ?= $(shell $(PYTHON) -c 'import os; print(1 + (os.cpu_count() or 1))')

PYTEST = -m pytest -n $(WORKERS) --dist worksteal $(PYTEST_ARGS)
DEFAULT_TESTS := not e2e and not browser and not own_target and not long
PROTO := node/raftkv/server/etcd/rpc.proto
# Mounts in a private namespace disappear with its last process, even if a test crashes.
UNSHARE = $(shell unshare --mount true 2>/dev/null && echo unshare --mount)

# Without cached bytecode, every node that a test starts would compile all modules again.
unexport PYTHONDONTWRITEBYTECODE

# These must pass on a busy machine too (see tests/support/timing.py).
test-quick test-default: export TIME_FACTOR ?= 5

.DEFAULT_GOAL := help
.PHONY: $(shell sed -nE 's/^([a-z0-9-]+):.*/\1/p' Makefile)

##@ Every day

help:
	@awk -F ':.*## ' '/^##@/ { printf "\n%s\n", substr($$0, 5) } \
	  /^[a-z0-9-]+:.*## / { printf "  make %-23s %s\n", $$1, $$2 }' Makefile

run: $(RUNTIME) ## run a three-node cluster on loopback; Ctrl-C stops it
	@$(BIN)/raftkv local --nodes $(NODES) $(RUN_ARGS)

test-quick: $(DEV) ## test consensus, store and node class: under 30 seconds
	$(BIN)/python $(PYTEST) -q -m "$(DEFAULT_TESTS) and not process" tests/raft tests/kv tests/lmdb_store tests/node

test: $(DEV) ## lint, and run the tests that need no Kubernetes: five minutes on two cores
	@$(MAKE) --no-print-directory -j 2 lint test-default

# Modules without any default test are not even imported.
test-default: IGNORED = $(addprefix --ignore=,$(shell grep -rlE --include='*.py' \
  '^pytestmark = .*mark\.(e2e|browser|own_target|long)' tests))
test-default: $(COMPILED)
	@$(BIN)/python $(PYTEST) --durations=20 -m "$(DEFAULT_TESTS)" $(IGNORED) tests

test-long: $(COMPILED) ## run the slower tests: crashes, real processes, real etcd clients
	$(BIN)/python $(PYTEST) --durations=20 -m long $(LONG_ARGS)

format: $(DEV) ## format the source
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

##@ Other checks that CI runs

# ruff skips whatever git ignores. A source archive has no index to compare with.
lint-ignored:
	@if test -e .git && git ls-files --cached --ignored --exclude-per-directory=.gitignore | grep .; then \
	  echo ".gitignore matches these tracked files, which hides them from lint" >&2; exit 1; fi

lint: lint-ignored $(DEV) ## run ruff, mypy and import-linter, and check the generated protobuf code
	@rm -rf build/proto && mkdir -p build/proto
	@$(BIN)/python -m grpc_tools.protoc -I node --python_out=build/proto --pyi_out=build/proto $(PROTO)
	diff -r build/proto/raftkv/server/etcd node/raftkv/server/etcd | (! grep -v "^Only in node")
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-cache
	$(BIN)/python -m tests.check_imports

lint-macos: $(DEV) ## run mypy as on macOS
	$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/macos

# The long tests that guard data: crashes, restores, copies, linearizability and upgrades.
DATA_TESTS := tests/backup tests/lmdb_store tests/storage tests/kv/test_released_store.py \
  tests/interchange/test_released_exports.py \
  tests/compatibility/test_robustness.py tests/process/api/test_exactly_once.py \
  $(addprefix tests/process/,backups chaos members storage upgrades)

test-data: $(COMPILED) ## run the part of test-long that guards data, against the first and the latest release
	$(BIN)/python $(PYTEST) --durations=20 -m "long and not older_release" $(DATA_TESTS)

# These tests use the dependencies. The store and the planner hardly do, so a sample is enough.
LOWEST_LONG := tests/cli tests/client tests/lmdb_store tests/operator/test_process.py tests/server
LOWEST := $(LOWEST_LONG) tests/backup tests/examples tests/tools \
  tests/operator/controller tests/operator/kube tests/operator/nodes tests/operator/resources \
  tests/operator/model tests/operator/test_main.py tests/operator/planner/test_backups.py \
  tests/kv/test_commands.py tests/kv/test_copies.py tests/kv/test_engines.py \
  tests/storage/test_os_disk.py tests/storage/test_record.py tests/storage/test_snapshots.py

test-lowest: $(VENV)-lowest/.installed ## test with the oldest supported version of each dependency
	$(VENV)-lowest/bin/python $(PYTEST) -m "$(DEFAULT_TESTS)" $(LOWEST)
	$(VENV)-lowest/bin/python $(PYTEST) -m long $(LOWEST_LONG)

test-previous: $(COMPILED) ## run the latest release's examples and samples on our server, with its client and with ours
	$(BIN)/python $(PYTEST) -m own_target tests/test_previous_release.py

# Debian's package would start a service.
nginx: ## add conda-forge's nginx to build/tools, unless the machine has one (needs micromamba)
	mkdir -p build/tools
	command -v nginx || { micromamba create -q -y -p $(CURDIR)/build/nginx -c conda-forge nginx && \
	  ln -sf ../nginx/sbin/nginx build/tools/nginx; }

minio: ## install conda-forge's MinIO in build/minio, for the scenarios of the production cluster (needs micromamba or conda)
	test -x build/minio/bin/minio || $(or $(shell command -v micromamba),conda) create -q -y -p $(CURDIR)/build/minio \
	  --override-channels -c conda-forge minio-server minio-client

tools: ## build etcd, etcdctl, etcdutl and h2spec in build/tools, for bench and the PATH of test-long (needs Go)
	go build -C tests/compatibility/robustness -o $(CURDIR)/build/tools/etcd go.etcd.io/etcd/server/v3
	go build -C tests/compatibility/robustness -o $(CURDIR)/build/tools/etcdctl go.etcd.io/etcd/etcdctl/v3
	go build -C tests/compatibility/robustness -o $(CURDIR)/build/tools/etcdutl go.etcd.io/etcd/etcdutl/v3
	GOBIN=$(CURDIR)/build/tools go install github.com/summerwind/h2spec/cmd/h2spec@v2.2.1+incompatible
	@# This fills Go's cache, so that no test spends its time limit on compiling.
	go test -C tests/compatibility/robustness -c -vet=off -o /dev/null

test-chart: $(DEV) ## test the chart (needs helm), and the CRD on the Kubernetes in KUBECONFIG
	$(BIN)/python -m pytest -q $(CHART_ARGS) tests/tools/test_crd.py tests/tools/test_manifests.py tests/operator/test_manifests.py tests/operator/model/test_crd_e2e.py tests/e2e/test_runbooks.py

e2e: $(DEV) ## test on the Kubernetes in KUBECONFIG, or on a new kind cluster: E2E_GROUP=basics
	$(BIN)/python -m tests.e2e --group $(E2E_GROUP) --report build/e2e.md

##@ Simulation, fault injection and fuzzing

simulate: $(DEV) ## simulate clusters under faults: SEEDS=200
	$(BIN)/python -m tests.simulation --seeds $(SEEDS) $(SIMULATE_ARGS)

chaos: $(DEV) ## inject faults into real nodes and check all histories: CHAOS_SECONDS=300
	$(BIN)/python -m pytest -m own_target tests/process/members/test_leader_kills.py tests/process/storage/test_crash_loops.py tests/process/members/test_old_copy.py tests/process/limits/test_overload.py tests/process/limits/test_memory.py tests/client/test_contention.py tests/client/test_semaphore_contention.py tests/client/test_waits.py
	$(BIN)/python -m tests.process.chaos.run --seconds $(CHAOS_SECONDS) --seed $(CHAOS_SEED)

test-disk: $(DEV) ## test full, hanging and failing disks (needs root): three minutes
	$(UNSHARE) $(BIN)/python -m pytest --some-must-run -m own_target tests/process/storage/test_disk.py

test-rollback: $(DEV) ## upgrade from every supported release, roll back and finalize, under load
	$(BIN)/python -m pytest -m "" tests/process/upgrades/test_rollback.py tests/test_install.py

test-stable: $(DEV) ## check that CPU and disk load cause no election (needs root): STABLE_SECONDS=600
	$(UNSHARE) $(BIN)/python -m pytest --some-must-run -m own_target tests/process/limits/test_stable.py

endurance: $(DEV) ## drive three nodes to their quota and back (needs root): ENDURANCE_SECONDS=3600
	ENDURANCE_SECONDS=$(ENDURANCE_SECONDS) $(UNSHARE) $(BIN)/python -m pytest --some-must-run -s -m own_target tests/endurance

test-network: $(DEV) ## impair one member's link or process (needs root): four minutes; NETWORK_ARGS="-k sample" takes a third
	$(BIN)/python -m pytest --some-must-run -m own_target tests/network $(NETWORK_ARGS)

test-go-client: $(DEV) ## change a cluster in every way under etcd's Go client (needs Go): one minute
	$(BIN)/python -m pytest --some-must-run -m own_target tests/compatibility/test_go_client.py

test-generated: $(DEV) $(VENV)-generators/.installed ## generate clients from /openapi.json and use them (needs Go and Java)
	PATH="$(CURDIR)/$(VENV)-generators/bin:$$PATH" $(BIN)/python -m pytest --some-must-run -m own_target tests/compatibility/test_generated_clients.py

test-operator: $(DEV) ## crash the operator before and after each action of each change
	$(BIN)/python -m pytest -n auto -m own_target tests/operator

e2e-long: $(DEV) minio ## run all other groups of scenarios on a real Kubernetes: over two hours
	$(BIN)/python -m tests.e2e --long --report build/e2e-long.md

# The fuzzer has wheels for Linux on x86-64 only, so it is not in dev.lock.
fuzz: $(DEV) ## fuzz the decoders of log, snapshots, peer protocol and HTTP: FUZZ_SECONDS=600
	$(call install,$(VENV),requirements/fuzz.lock)
	$(BIN)/python -m tests.fuzz --seconds $(FUZZ_SECONDS)

fuzz-http: $(DEV) ## send generated requests to three nodes: FUZZ_SECONDS=600
	$(BIN)/python -m tests.process.api.fuzz_http --seconds $(FUZZ_SECONDS)

##@ Console and monitoring

test-console: $(DEV) ## test the web console in headless Chromium and Firefox
	$(BIN)/python -m pytest --some-must-run -m browser tests/console

test-observability: $(DEV) ## trigger each alert on live clusters under a real Prometheus
	$(BIN)/python -m tests.observability

screenshots: $(DEV) ## take the screenshots of the console and raftkv top for docs/
	$(BIN)/python -m tests.console.screenshots

screenshots-dashboards: $(DEV) ## take the screenshots of the dashboards for docs/
	$(BIN)/python -m tests.observability.screenshots

##@ Benchmarks

bench: $(DEV) $(VENV)-rivals/.installed ## compare with etcd and write docs/benchmarks.md: 55 minutes; VOLUMES="DIR DIR DIR" adds cold starts
	PATH="$(CURDIR)/build/tools:$$PATH" $(BIN)/python -m benchmarks --rivals $(VENV)-rivals/bin/python $(addprefix --volume ,$(VOLUMES)) $(BENCH_ARGS)

COMMITS ?= HEAD .
cost: $(DEV) ## count the leader's function calls per request, also on a busy machine: COMMITS="HEAD ."
	$(BIN)/python -m benchmarks.cost $(COMMITS)

bench-reconcile: $(DEV) ## measure the operator's cost for 100 idle, then stalled clusters: 40 minutes
	$(BIN)/python -m tests.e2e.bench_reconcile
	$(BIN)/python -m tests.e2e.bench_reconcile --stalled

##@ Build and generate

image: ## build the container image
	docker build -t $(IMAGE) .

docs: $(VENV)-docs/.installed ## build the documentation site in build/site
	$(VENV)-docs/bin/sphinx-build -q -n -W --keep-going -c docs/site -b html . build/site
	@echo "open build/site/index.html"

reference: $(DEV) ## generate docs/cli.md, docs/http-reference.md and docs/client-reference.md
	$(BIN)/python -m tools.cli_reference > docs/cli.md
	$(BIN)/python -m tools.http_reference > docs/http-reference.md
	$(BIN)/python -m tools.client_reference > docs/client-reference.md

manifests: $(DEV) ## generate the CRD and manifests/install.yaml
	$(BIN)/python -m tools.manifests --write

dashboards: $(DEV) ## generate the chart's dashboards and alerts from observability/
	$(BIN)/python -m observability --write

proto: $(DEV) ## generate the protobuf classes of etcd's API
	$(BIN)/python -m grpc_tools.protoc -I node --python_out=node --pyi_out=node $(PROTO)

RESOLVE = uv pip compile -q --universal --generate-hashes --no-header --python-version 3.14 --no-emit-index-url
lock: ## resolve requirements/*.in into lock files (needs uv)
	cd requirements && for name in runtime dev build docs fuzz generators release rivals; do \
	  $(RESOLVE) $$name.in -o $$name.lock; done
	cd requirements && $(RESOLVE) --resolution lowest-direct runtime.in -o lowest.lock

clean: ## remove environments, caches and build output
	rm -rf $(VENV) $(VENV)-* dist .mypy_cache .ruff_cache .pytest_cache .hypothesis build node/*.egg-info

##@ Release

version: ## set the version everywhere (needs helm): VERSION=1.2.3
	perl -pi -e 's/^(version|__version__) = ".*"/$$1 = "$(VERSION)"/' pyproject.toml node/raftkv/__init__.py operator/raftkv_operator/__init__.py
	perl -pi -e 's/^(version|appVersion): .*/$$1: $(VERSION)/' charts/raftkv-operator/Chart.yaml
	perl -pi -e 's/(REGISTRY\/raftkv:|image.tag=|^TAG=)[0-9.]+/$${1}$(VERSION)/' docs/kubernetes.md docs/production.md
	$(MAKE) manifests

RELEASE := $(VENV)-release/bin
dist: $(VENV)-release/.installed ## build the packages, the chart, install.yaml and an SBOM in dist/ (needs helm)
	rm -rf dist build/chart && mkdir -p dist build
	$(RELEASE)/python -m build --quiet --no-isolation --outdir dist .
	$(RELEASE)/python -m build --quiet --no-isolation --outdir dist client-package
	$(RELEASE)/twine check --strict dist/*
	cp -R charts/raftkv-operator build/chart
	perl -pi -e 's|^  repository: raftkv$$|  repository: $(REPOSITORY)|; s|^  tag: dev$$|  tag: $(VERSION)|' build/chart/values.yaml
	helm package build/chart --destination dist
	sed 's|image: raftkv:dev$$|image: $(REPOSITORY):$(VERSION)|' manifests/install.yaml > dist/install.yaml
	$(RELEASE)/cyclonedx-py requirements requirements/runtime.lock --pyproject pyproject.toml \
	  --output-reproducible --output-file dist/raftkv-$(VERSION).cdx.json
	cd dist && shasum -a 256 * > SHA256SUMS

test-dist: $(DEV) dist ## install the output of `make dist` outside the checkout, and use it
	$(BIN)/python -m pytest -m own_target tests/test_dist.py

# Both targets can be repeated. The GitHub release keeps the files of the first attempt, and PyPI gets
# those, so that they match SHA256SUMS.
publish: ## publish a signed image, the chart, and dist/ as a GitHub release; see CONTRIBUTING.md
	@test "$(TAG)" = "v$(VERSION)" || { echo "TAG is '$(TAG)', but the version is $(VERSION)" >&2; exit 1; }
	@test -n "$(REGISTRY)" || { echo "set REGISTRY, REGISTRY_USER and REGISTRY_PASSWORD" >&2; exit 1; }
	@echo "$$REGISTRY_PASSWORD" | docker login $(firstword $(subst /, ,$(REGISTRY))) --username "$$REGISTRY_USER" --password-stdin
	docker buildx build --builder "$$(docker buildx create)" --platform linux/amd64,linux/arm64 --push \
	  --sbom true --metadata-file build/image.json --tag $(REPOSITORY):$(VERSION) .
	cosign sign --yes $(REPOSITORY)@$$(jq -r '."containerimage.digest"' build/image.json)
	helm push dist/raftkv-operator-$(VERSION).tgz oci://$(dir $(REPOSITORY))charts
	gh release view $(TAG) >/dev/null 2>&1 || gh release create $(TAG) --verify-tag --notes "See CHANGELOG.md." dist/*

publish-package: $(VENV)-release/.installed ## upload a package of the GitHub release to PyPI: PACKAGE=raftkv
	rm -rf build/pypi
	gh release download v$(VERSION) --dir build/pypi \
	  --pattern '$(subst -,_,$(PACKAGE))-$(VERSION)-*.whl' --pattern '$(subst -,_,$(PACKAGE))-$(VERSION).tar.gz'
	$(RELEASE)/twine upload $(TWINE_ARGS) build/pypi/*

# Environments

define create
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || { echo "RaftKV needs Python 3.14 or later; set PYTHON=/path/to/python3.15" >&2; exit 1; }
	$(PYTHON) -m venv --clear $(1)
endef

# A lock file lists every package, so pip has nothing to resolve.
install = $(1)/bin/python -m pip install --quiet --no-compile --disable-pip-version-check --require-hashes --no-deps $(addprefix -r ,$(2))
install_project = $(1)/bin/python -m pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation -e .

$(CREATED): requirements/runtime.lock requirements/build.lock pyproject.toml
	$(call create,$(VENV))
	@touch $@

$(RUNTIME): $(CREATED)
	$(call install,$(VENV),requirements/runtime.lock requirements/build.lock)
	$(call install_project,$(VENV))
	@touch $@

# The packages that only dev.lock has. pip uses one core, so two processes each install every other one.
$(DEV_ONLY): $(CREATED) requirements/dev.lock
	@awk 'FILENAME !~ /dev.lock$$/ { known[$$1]; next } /^[a-z]/ { is_new = !($$1 in known); count += is_new } \
	  is_new { print > ("$(VENV)/dev-" count % 2 ".lock") }' requirements/runtime.lock requirements/build.lock requirements/dev.lock
	ls $(VENV)/dev-?.lock | xargs -n 1 -P 2 $(call install,$(VENV)) -r
	@touch $@

$(DEV): $(CREATED) requirements/dev.lock
	@$(MAKE) --no-print-directory -j 2 $(RUNTIME) $(DEV_ONLY)
	$(BIN)/python -m pip check
	@touch $@

# Collecting the tests compiles them and their imports. Otherwise every worker would do that at once.
$(COMPILED): $(DEV)
	-@$(BIN)/python -m pytest --collect-only -p no:cacheprovider $(IGNORED) tests >/dev/null
	@touch $@

$(VENV)-lowest/.installed: requirements/dev.lock requirements/lowest.lock pyproject.toml
	$(call create,$(VENV)-lowest)
	$(call install,$(VENV)-lowest,requirements/dev.lock)
	$(call install,$(VENV)-lowest,requirements/lowest.lock)
	$(call install_project,$(VENV)-lowest)
	@touch $@

$(foreach name,docs generators release rivals,$(VENV)-$(name)/.installed): $(VENV)-%/.installed: requirements/%.lock
	$(call create,$(@D))
	$(call install,$(@D),$<)
	$(@D)/bin/python -m pip check
	@touch $@
