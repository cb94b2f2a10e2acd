# `make` without a target lists all targets.

SHELL := /bin/sh
.DEFAULT_GOAL := help

CARGO ?= cargo
# Options of the demo or the benchmark: make demo ARGS="--once --nodes 5"
ARGS ?=
PORTOLAN := $(or $(CARGO_TARGET_DIR),target)/debug/portolan
.NOTPARALLEL:
# The version of cargo-nextest to install if it is missing.
NEXTEST_VERSION := 0.9.143

.PHONY: help
help: ## List the targets
	@echo 'Portolan: an ingress routing mesh. Targets:'
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/  make \1|\2/p' $(MAKEFILE_LIST) | awk -F'|' '{ printf "%-18s %s\n", $$1, $$2 }'
	@echo
	@echo '`make demo` and `make test` create network namespaces and need root.'

.PHONY: deps
deps: ## Install the missing programs that build, demo and tests need (by apt)
	@.ci/deps build demo test

.PHONY: build
build: ## Build the program, target/debug/portolan
	@.ci/deps build
	@$(CARGO) build --locked -p portolan-agent -p portolan-plugin

# Builds the programs for the tests. Cargo gives a dependency the features that the selected crates and their tests need, so
# another selection than that of all tests would build most of them a second time.
PROGRAMS := test --locked --no-run --workspace --test cli --test plugin
.PHONY: programs
programs:
	@.ci/deps build
	@$(CARGO) $(PROGRAMS)

# Static programs run on any distribution, and in images without libraries. With --target, the flags do not apply to
# build scripts and macros, which cannot be static.
TARGET := $(shell rustc -vV 2>/dev/null | sed -n 's/^host: //p')
STATIC := RUSTFLAGS='-C target-feature=+crt-static' $(CARGO) build --locked --release --target $(TARGET)
STATIC_DIR = $(or $(CARGO_TARGET_DIR),target)/$(TARGET)/release
VERSION := $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)

.PHONY: release
release: ## Build the program for use, target/release/portolan
	@.ci/deps build
	$(STATIC) -p portolan-agent
	@mkdir -p $(STATIC_DIR)/../../release
	@cp $(STATIC_DIR)/portolan $(STATIC_DIR)/../../release/portolan

.PHONY: image
image: release ## Build the program, and the image portolan:VERSION for `portolan swarm install`; DOCKER_HOST names the engine
	@.ci/deps image
	@deploy/image $(STATIC_DIR)/portolan portolan:$(VERSION) $(STATIC_DIR)/portolan-image.tar
	docker load -i $(STATIC_DIR)/portolan-image.tar
	@echo 'If this is a manager, install or upgrade Portolan on all nodes of its Swarm (docs/swarm.md):'
	@echo '    $(or $(CARGO_TARGET_DIR),target)/release/portolan swarm install --ssh'

.PHONY: packages
packages: ## Build a .deb, an .rpm, a tar file, the image, their installer and their sums, in target/packages
	@.ci/deps build image packages
	$(STATIC) -p portolan-agent
	@CARGO='$(CARGO)' deploy/packages $(STATIC_DIR)/portolan portolan:$(VERSION)

.PHONY: plugin
plugin: ## Build the network plugin portolan:latest, and create it if DOCKER_HOST names an engine
	@.ci/deps build
	$(STATIC) -p portolan-plugin
	@rm -rf $(STATIC_DIR)/plugin && mkdir -p $(STATIC_DIR)/plugin/rootfs
	@cp deploy/plugin/config.json $(STATIC_DIR)/plugin
	@cp $(STATIC_DIR)/portolan-plugin $(STATIC_DIR)/plugin/rootfs
	@strip $(STATIC_DIR)/plugin/rootfs/portolan-plugin 2>/dev/null || true
	@if [ -n "$$DOCKER_HOST" ]; then docker plugin create portolan:latest $(STATIC_DIR)/plugin; fi
	@echo 'Copy $(STATIC_DIR)/plugin to every node, and run there:'
	@echo '    docker plugin create portolan:latest plugin'
	@echo '    docker plugin set portolan:latest SCOPE=local       (not in a Swarm)'
	@echo '    docker plugin enable portolan:latest'
	@echo 'Then: docker network create -d portolan:latest --subnet 10.10.3.0/24 shop (docs/docker.md).'

.PHONY: demo
demo: build ## Three nodes on this machine, until Ctrl-C; ARGS=--once checks them and ends
	@.ci/deps demo
	@if [ "$$(id -u)" = 0 ]; then exec $(PORTOLAN) demo $(ARGS); else exec sudo $(PORTOLAN) demo $(ARGS); fi

# The test programs that have tests without root. `make check` does not link the others.
ROOT_TESTS := mesh/overlay/% %/real.rs %/kernel/main.rs
PLAIN_TESTS := structure $(notdir $(basename $(subst /main.rs,,\
    $(filter-out $(ROOT_TESTS),$(wildcard mesh/*/tests/*.rs mesh/*/tests/*/main.rs)))))

.PHONY: check
check: lint ## Run everything that needs no root: format, clippy, docs, and the tests without namespaces
	$(CARGO) nextest run --locked --workspace --lib --bins $(PLAIN_TESTS:%=--test %) -E 'group(@global)'
	$(CARGO) test --locked --workspace --doc --quiet

# The release of Debian with the newest Docker.
DOCKER_SUITE ?= forky
# The Docker that tests use: `installed`, or `newest` for that of DOCKER_SUITE.
TEST_DOCKER ?= installed
FETCH_DOCKER = tests/fetch-docker $(or $(CARGO_TARGET_DIR),target)/docker $(DOCKER_SUITE)

.PHONY: test
test: root deps lint programs ## Run the lints, all tests on this kernel, and the demo
	@$(MAKE) --no-print-directory fuzz-smoke
	@$(MAKE) --no-print-directory nextest
	$(CARGO) test --locked --workspace --doc --quiet
	$(PORTOLAN) demo --once

.PHONY: test-docker
test-docker: root programs ## Test only Docker and Swarm, with the installed Docker and with Debian's newest
	@.ci/deps demo test && $(FETCH_NFT)
	@for docker in $(if $(filter file,$(origin TEST_DOCKER)),installed newest,$(TEST_DOCKER)); do \
	    $(MAKE) --no-print-directory nextest TEST_DOCKER=$$docker TESTS="--workspace --test docker --run-ignored all" || exit; \
	    $(MAKE) --no-print-directory test-second-day TEST_DOCKER=$$docker || exit; \
	done

NFT_DIR = $(abspath $(or $(CARGO_TARGET_DIR),target))/nft
FETCH_NFT = .ci/deps debian && tests/fetch-nft $(NFT_DIR) bullseye bookworm trixie forky
export PORTOLAN_TEST_NFT = $(NFT_DIR)

.PHONY: test-nft
test-nft: root programs ## Test the image beside the nft of each release of Debian, and beside fail2ban
	@.ci/deps demo test && $(FETCH_NFT)
	@$(MAKE) --no-print-directory nextest ONLY='--run-ignored only nft_versions::'

.PHONY: test-engines
test-engines: root programs ## Test the pages for Compose, Podman 5, Nomad and Traefik; missing programs come from conda-forge
	@.ci/deps demo test engines
	@PATH=$$(tests/fetch-engines $(or $(CARGO_TARGET_DIR),target)/engines) || exit; \
	    $(MAKE) --no-print-directory nextest TESTS="$(TESTS) -E 'binary(engines)' --run-ignored only"

.PHONY: test-kernels
test-kernels: root programs ## Test other kernels and a Swarm with IPVS in virtual machines; KERNELS='6.1 7' selects some
	@.ci/deps demo test kernels
	@tests/kernels/run $(or $(CARGO_TARGET_DIR),target)/kernels $(KERNELS)

# The version from which `make test-upgrade` upgrades. The git history has to include it.
PREVIOUS ?= 5d6d6446
PREVIOUS_DIR = $(abspath $(or $(CARGO_TARGET_DIR),target))/previous/$(PREVIOUS)

.PHONY: previous-source
previous-source:
	@git cat-file -e '$(PREVIOUS)^{commit}' || { \
	    echo 'This clone has no commit $(PREVIOUS), the version to upgrade from: git fetch --unshallow' >&2; exit 1; }
	@mkdir -p $(PREVIOUS_DIR)/source
	@git archive $(PREVIOUS) | tar -x -C $(PREVIOUS_DIR)/source

.PHONY: previous
previous: previous-source
	@# Cargo checks these copies of the built dependencies. In one directory, the two versions would replace each other.
	@[ -d $(PREVIOUS_DIR)/debug ] || ! cd $(or $(CARGO_TARGET_DIR),target) || [ ! -d debug/deps ] || \
	    find debug/.fingerprint debug/build debug/deps -mindepth 1 -maxdepth 1 ! -name '*portolan*' \
	        \( -type d -o -name 'lib*' -o -name '*.d' \) -exec cp -a --parents -t $(PREVIOUS_DIR) {} +
	CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false $(CARGO) $(PROGRAMS) \
	    --manifest-path $(PREVIOUS_DIR)/source/Cargo.toml --target-dir $(PREVIOUS_DIR)

.PHONY: test-upgrade
test-upgrade: root programs previous ## Upgrade a cluster and a Swarm under load from the earlier version PREVIOUS
	@.ci/deps demo test
	PORTOLAN_PREVIOUS=$(PREVIOUS_DIR)/debug/portolan PORTOLAN_PREVIOUS_SOURCE=$(PREVIOUS_DIR)/source \
	    $(CARGO) nextest run --locked --workspace --test installation --run-ignored only upgrade::$(ONLY)

# The length of `make test-chaos`, and the seed of its schedule. Without a seed, each run draws another one.
CHAOS_SECONDS ?= 180
CHAOS_SEED ?=
CHAOS = CHAOS_SECONDS=$(CHAOS_SECONDS) CHAOS_SEED=$(CHAOS_SEED) $(MAKE) --no-print-directory nextest \
    TESTS="$(TESTS) -E 'binary(chaos)' --run-ignored only --no-capture" ONLY=

.PHONY: test-chaos
test-chaos: root programs ## Hold five agents to their promises under random faults; CHAOS_SECONDS and CHAOS_SEED set the run
	@.ci/deps demo test
	@NEXTEST_RETRIES=0 $(CHAOS)the_promises_hold

.PHONY: test-second-day
test-second-day: root programs ## Drain, reboot, rename and prune the nodes of a Swarm under load, with the same two settings
	@.ci/deps demo test
	@$(CHAOS)a_swarm_lives

.PHONY: test-packages
test-packages: root programs packages ## Install, upgrade and remove the packages on machines with systemd
	@.ci/deps demo test
	@$(CARGO) nextest run --locked --workspace --test installation --run-ignored only the_released_package

.PHONY: test-machines
test-machines: root programs previous-source ## Upgrade, reboot and cut the power of three virtual machines under load
	@.ci/deps demo test kernels machines
	@CARGO='$(CARGO)' tests/machines/run $(or $(CARGO_TARGET_DIR),target) $(PREVIOUS_DIR)

# The version of cargo-deny to install if it is missing.
DENY_VERSION := 0.19.0

.PHONY: audit
audit: ## Check the crates for security advisories and for their licences; this needs the internet
	@$(CARGO) deny --version >/dev/null 2>&1 || $(CARGO) install --locked cargo-deny --version $(DENY_VERSION)
	$(CARGO) deny --locked check advisories licenses sources

.PHONY: lint-workflow
lint-workflow: ## Check the release workflow with actionlint
	@command -v actionlint >/dev/null || { \
	    echo 'actionlint is not installed: see https://github.com/rhysd/actionlint' >&2; exit 1; }
	actionlint

.PHONY: lint
lint: ## Check format, clippy, docs and scripts
	@.ci/deps lint
	shellcheck -x deploy/image deploy/install.sh deploy/licences deploy/packages deploy/package/* tests/machines/disk \
	    tests/machines/init tests/machines/run
	shellcheck .ci/list-flaky .ci/run bench/run deploy/hetzner-address docs/pictures/screenshot tests/debian.sh \
	    tests/fetch-docker tests/fetch-engines tests/fetch-nft
	$(CARGO) fmt --all --check
	$(CARGO) clippy --locked --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS='-D warnings' $(CARGO) doc --locked --workspace --no-deps --quiet
	@$(CARGO) tree --locked --quiet --depth 0 --manifest-path tests/fuzz/Cargo.toml >/dev/null \
	    || { echo 'Run `cargo update -w` in tests/fuzz.' >&2; exit 1; }

TESTS := --workspace --lib --bins --tests
# A part of the names of the tests that `make nextest` runs.
ONLY ?=
# More than CPUs, because tests with Docker engines and network namespaces often wait.
TESTS_AT_ONCE = $$(($$(nproc) + 2))
# The first kernel with the fast path is 5.15.
NO_FAST_PATH := $(shell uname -r | awk -F. '$$1 * 1000 + $$2 < 5015 { print "--profile no-fast-path" }')
# If cargo-nextest cannot be installed, cargo runs the tests. It does not know the groups of .config/nextest.toml, so it
# runs fewer at once.
.PHONY: nextest
nextest:
	@[ -z '$(NO_FAST_PATH)' ] || echo "Linux $$(uname -r) has no fast path: the tests that need it are left out." >&2
	@case '$(TEST_DOCKER)' in \
	    installed) ;; \
	    newest) .ci/deps debian && docker=$$($(FETCH_DOCKER)) && PATH=$$docker:$$PATH || exit ;; \
	    *) echo 'TEST_DOCKER is $(TEST_DOCKER): use installed or newest' >&2; exit 2 ;; \
	esac; \
	if $(CARGO) nextest --version >/dev/null 2>&1 \
	    || $(CARGO) install --locked cargo-nextest --version $(NEXTEST_VERSION); then \
	    set -x; exec $(CARGO) nextest run --locked --test-threads $(TESTS_AT_ONCE) $(NO_FAST_PATH) $(TESTS) $(ONLY); \
	else \
	    echo 'cargo-nextest cannot be installed: using cargo test' >&2; \
	    exec $(CARGO) test --locked $(TESTS) -- --test-threads=2 $(ONLY); \
	fi

.PHONY: docs
docs: ## Generate docs/commands.md from the program's help
	PORTOLAN_WRITE_DOCS=1 $(CARGO) test --locked --workspace --lib --quiet the_page_of_commands_is_current

.PHONY: screenshot
screenshot: root build ## Take the README's picture of the status page from the demo
	@.ci/deps demo browser
	docs/pictures/screenshot $(PORTOLAN)

.PHONY: fuzz-smoke
fuzz-smoke: ## Fuzz everything that reads input from outside, 10 seconds each
	tests/fuzz/run 10

.PHONY: sim
sim: ## Simulate the gossip of 1000 nodes, and print its figures
	$(CARGO) run --locked --release -p portolan-gossip --example sim -- --nodes 1000

.PHONY: bench
bench: root release ## Measure Portolan beside other programs, and write the tables of docs/performance.md; ARGS selects parts
	@.ci/deps demo bench kernels
	$(STATIC) -p portolan-bench
	@cp "$$($(STATIC) -p portolan-ebpf --bench scale --message-format json-render-diagnostics \
	    | sed -n 's/.*"executable":"\([^"]*\)".*/\1/p')" $(STATIC_DIR)/scale
	bench/run $(STATIC_DIR) $(or $(CARGO_TARGET_DIR),target)/kernels $(ARGS)

.PHONY: clean
clean: ## Remove all build results
	$(CARGO) clean

.PHONY: root
root:
	@if [ "$$(id -u)" != 0 ]; then \
	    echo 'This creates network namespaces and needs root:' >&2; \
	    echo '    sudo env "PATH=$$PATH" make $(MAKECMDGOALS)' >&2; \
	    exit 1; \
	fi
