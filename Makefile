# `make` without a target lists all targets.

SHELL := /bin/sh
.DEFAULT_GOAL := help

CARGO ?= cargo
# Under sudo the tests get a directory of their own. Files of root would otherwise stop the user's next build.
ifneq ($(and $(SUDO_USER),$(filter 0,$(shell id -u)),$(filter test test-% nextest,$(MAKECMDGOALS))),)
export CARGO_TARGET_DIR ?= $(CURDIR)/target/root
endif
# Options of the demo or the benchmark: make demo ARGS="--once --nodes 5"
ARGS ?=
PORTOLAN := $(or $(CARGO_TARGET_DIR),target)/debug/portolan
.NOTPARALLEL:
# The version of cargo-nextest to install if it is missing.
NEXTEST_VERSION := 0.9.143

.PHONY: help
help: ## List the targets
	@echo 'Portolan: an ingress routing mesh. Targets:'
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/  make \1|\2/p' $(MAKEFILE_LIST) | awk -F'|' '{ printf "%-23s %s\n", $$1, $$2 }'
	@echo
	@echo '`make demo` and `make test` call sudo themselves. The other tests with network namespaces need root.'

.PHONY: deps
deps: ## Install the missing programs that build, demo and tests need (by apt)
	@.ci/deps build demo test

# The demo and the tests share this build. Cargo gives a dependency the features that the selected crates and their tests
# need, so `cargo build` would build most dependencies a second time.
PROGRAMS := test --locked --no-run --workspace --test cli --test plugin
.PHONY: build programs
programs: build
build: ## Build the program, target/debug/portolan
	@.ci/deps build
	@$(CARGO) $(PROGRAMS)

.PHONY: build-tests
build-tests: build
	@$(CARGO) test --locked --no-run --quiet $(TESTS)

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
	@install $(STATIC_DIR)/portolan $(STATIC_DIR)/../../release/portolan

.PHONY: image
image: ## Build the program, and the image portolan:VERSION for `portolan swarm install`; without Rust, it builds with Docker
	@CARGO='$(CARGO)' deploy/make-image $(or $(CARGO_TARGET_DIR),target) $(VERSION)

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
	@echo 'Then: docker network create -d portolan:latest --subnet 10.10.3.0/24 shop (docs/networks.md).'

.PHONY: demo
demo: build ## Three nodes on this machine, until Ctrl-C; ARGS=--once checks them and ends
	@.ci/deps demo
	@if [ "$$(id -u)" = 0 ]; then exec $(PORTOLAN) demo $(ARGS); else exec sudo $(PORTOLAN) demo $(ARGS); fi

# The targets beside `make test`: the fuzzers, and one for each other tier of tests/tiers.
TIERS := test-fuzz $(shell awk '/^[a-z]/ && $$1 != "unit" && $$1 != "smoke" { print "test-" $$1 }' tests/tiers)
CRATES = --workspace
ENGINES_PATH = tests/fetch-engines $(or $(CARGO_TARGET_DIR),target)/engines
# In the recipe of test-NAME, this runs all tests of the tier NAME.
RUN_TIER = $(MAKE) --no-print-directory nextest \
    TESTS='$(CRATES) $(addprefix --test ,$(shell sed -n 's/^$(@:test-%=%)  *//p' tests/tiers)) --run-ignored all $(TIER_OPTIONS)'

.PHONY: test
test: ## Run the quick tests: unit tests, packet tests, ports and names end to end, and the demo
	@CARGO='$(CARGO)' tests/quick; status=$$?; \
	    echo 'The other tiers, which `make help` describes and `make test-all` runs: lint $(TIERS)' | fold -s -w 100; exit $$status

.PHONY: check
check: lint ## Run the lints and the unit tests, which need no root
	@CARGO='$(CARGO)' tests/quick unit

.PHONY: test-changed
test-changed: ## Print and run the tiers that your changes need, by tests/changes; BASE=COMMIT sets what they are compared with
	@stages=$$(tests/changed) || exit; \
	    [ -n "$$stages" ] || { echo 'Nothing has changed.'; exit; }; \
	    echo 'The changes need:'; echo "$$stages" | sed 's/^/    make /'; \
	    ! echo "$$stages" | grep -v test-fuzz | grep -q '^test-' || $(MAKE) --no-print-directory root GOAL=$@ || exit; \
	    IFS=$$(printf '\n.'); IFS=$${IFS%.}; MAKE='$(MAKE)' .ci/stages $$stages

.PHONY: test-all
test-all: root ## Run the lints and all tiers, which takes hours
	@.ci/deps build demo lint fuzz test engines parity kernels machines packages
	@tests/fetch-engines $(or $(CARGO_TARGET_DIR),target)/engines >/dev/null
	@MAKE='$(MAKE)' .ci/stages test lint lint-workflow $(TIERS) \
	    $(foreach tier,docker swarm engines nft second-day,'test-$(tier) TEST_DOCKER=newest') \
	    $(foreach world,namespaces swarm,'test-model MODEL_TRACE=tests/random/traces MODEL_WORLD=$(world)')

.PHONY: test-namespaces
test-namespaces: root ## Test all features on this kernel, in network namespaces with real clients and servers
	@.ci/deps build demo namespaces
	@$(RUN_TIER)

# The release of Debian with the newest Docker.
DOCKER_SUITE ?= forky
# The Docker that tests use: `installed`, `newest` for that of DOCKER_SUITE, or a folder with Docker's programs.
TEST_DOCKER ?= installed
# Prints the directories to put before the PATH, or nothing for the installed Docker.
DOCKER_PATH = tests/docker-path '$(TEST_DOCKER)' $(or $(CARGO_TARGET_DIR),target)/docker $(DOCKER_SUITE)
# The engines' firewall back end: `iptables`, or `nftables`, with which a Swarm needs Docker 29.10.
TEST_FIREWALL ?= iptables
export PORTOLAN_TEST_FIREWALL = $(TEST_FIREWALL)
ifeq ($(filter iptables nftables,$(TEST_FIREWALL)),)
$(error TEST_FIREWALL is '$(TEST_FIREWALL)': use iptables or nftables)
endif

.PHONY: test-docker test-swarm
test-docker: ## Test Docker, a Swarm and Podman; TEST_DOCKER=newest or =FOLDER takes another Docker
test-swarm: ## Test `swarm install` on unusual Swarms, and its repairs
test-docker test-swarm: root
	@.ci/deps build demo test
	@$(RUN_TIER)

NFT_DIR = $(abspath $(or $(CARGO_TARGET_DIR),target))/nft
FETCH_NFT = .ci/deps debian && tests/fetch-nft $(NFT_DIR) bullseye bookworm trixie forky
export PORTOLAN_TEST_NFT = $(NFT_DIR)

.PHONY: test-nft
test-nft: root ## Test the image beside the nft of each release of Debian, and beside fail2ban
	@.ci/deps build demo test && $(FETCH_NFT)
	@$(RUN_TIER)

FIREWALLD_DIR = $(abspath $(or $(CARGO_TARGET_DIR),target))/firewalld

.PHONY: test-hosts
test-hosts: root ## Test `swarm install` beside firewalld, on public addresses and over a VPN
	@.ci/deps build demo test debian machines && tests/fetch-debian $(FIREWALLD_DIR) trixie firewalld,dbus,iptables
	@export PORTOLAN_TEST_FIREWALLD=$(FIREWALLD_DIR); $(RUN_TIER)

BASE_DIR = $(abspath $(or $(CARGO_TARGET_DIR),target))/base-image

.PHONY: test-dockerfile
test-dockerfile: root ## Run the README's installation on a manager without Rust, with a stand-in for the base image
	@.ci/deps build demo test debian machines && $(CARGO) fetch --locked
	@tests/fetch-debian $(BASE_DIR) bookworm gcc,libc6-dev,make,clang,nftables,iptables,jq
	@export PORTOLAN_TEST_BASE=$(BASE_DIR); $(RUN_TIER)

.PHONY: test-engines
test-engines: root ## Test the pages for Compose, Podman 5, Nomad and Traefik; missing programs come from conda-forge
	@.ci/deps build demo test engines
	@PATH=$$($(ENGINES_PATH)) || exit; $(RUN_TIER)

.PHONY: test-browser
test-browser: root ## Test the status page in Chromium, on a cluster with 50 services
	@.ci/deps build demo namespaces browser
	@$(RUN_TIER)

.PHONY: test-kernels
test-kernels: root ## Test other kernels and a Swarm with IPVS in virtual machines; KERNELS='6.1 7' selects some
	@.ci/deps build demo test kernels
	@PORTOLAN_DOCKER_PATH=$$($(DOCKER_PATH)) || exit; export PORTOLAN_DOCKER_PATH; \
	    tests/kernels/run $(or $(CARGO_TARGET_DIR),target)/kernels $(KERNELS)

# tests/parity/README.md explains the variables PARITY_*, which make passes on to the test.
.PHONY: test-parity
test-parity: TIER_OPTIONS = --no-capture
test-parity: root ## Compare Portolan with Docker alone on a Swarm with IPVS, in a virtual machine, and store Docker's answers
ifeq ($(TEST_FIREWALL),nftables)
	@# This balancer needs no IPVS, and so no virtual machine. The stored answers are those of IPVS.
	@.ci/deps build demo test parity
	@NEXTEST_RETRIES=0 $(RUN_TIER)
else
	@.ci/deps build demo test kernels parity
	@PORTOLAN_DOCKER_PATH=$$($(DOCKER_PATH)) || exit; export PORTOLAN_DOCKER_PATH; \
	    $(MAKE) --no-print-directory build && CARGO='$(CARGO)' tests/parity/run $(or $(CARGO_TARGET_DIR),target)/kernels
endif

.PHONY: test-parity-quick
test-parity-quick: TIER_OPTIONS = --no-capture
test-parity-quick: root ## Compare Portolan with Docker's stored answers and with Compose's ports, in network namespaces
	@.ci/deps build demo test engines parity-quick
	@PATH=$$($(ENGINES_PATH)) || exit; NEXTEST_RETRIES=0 $(RUN_TIER)

.PHONY: test-parity-engines
test-parity-engines: TIER_OPTIONS = --no-capture
test-parity-engines: root ## Compare portolan.publish with Podman's and Nomad's own ports
	@.ci/deps build demo test engines
	@PATH=$$($(ENGINES_PATH)) || exit; NEXTEST_RETRIES=0 $(RUN_TIER)

.PHONY: demo-arm64
demo-arm64: ## Build for arm64, and run the demo with the fast path in an emulated machine
	@.ci/deps build debian arm64
	@tests/arm64/run $(or $(CARGO_TARGET_DIR),target)/arm64

# The version from which `make test-upgrade` upgrades. The git history has to include it.
PREVIOUS ?= a48e3b40
PREVIOUS_DIR = $(abspath $(or $(CARGO_TARGET_DIR),target))/previous/$(PREVIOUS)

.PHONY: previous-source
previous-source:
	@git cat-file -e '$(PREVIOUS)^{commit}' || { \
	    echo 'This clone has no commit $(PREVIOUS), the version to upgrade from: git fetch --unshallow' >&2; exit 1; }
	@mkdir -p $(PREVIOUS_DIR)/source
	@git archive $(PREVIOUS) | tar -x -C $(PREVIOUS_DIR)/source

.PHONY: previous
previous: previous-source build
	@# Cargo checks these copies of the built dependencies. In one directory, the two versions would replace each other.
	@[ -d $(PREVIOUS_DIR)/debug ] || ! cd $(or $(CARGO_TARGET_DIR),target) || [ ! -d debug/deps ] || \
	    find debug/.fingerprint debug/build debug/deps -mindepth 1 -maxdepth 1 ! -name '*portolan*' \
	        \( -type d -o -name 'lib*' -o -name '*.d' \) -exec cp -a --parents -t $(PREVIOUS_DIR) {} +
	CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false $(CARGO) $(PROGRAMS) \
	    --manifest-path $(PREVIOUS_DIR)/source/Cargo.toml --target-dir $(PREVIOUS_DIR)

.PHONY: test-upgrade test-unsupported
test-upgrade: ## Upgrade a cluster and a Swarm under load from the earlier version PREVIOUS
test-unsupported: ## Check that agents of 0.7 are reported, and that their Swarm is not upgraded
test-unsupported: PREVIOUS = 7a6d972f
test-upgrade test-unsupported: root
	@.ci/deps build demo test
	@$(MAKE) --no-print-directory previous PREVIOUS=$(PREVIOUS)
	@PORTOLAN_PREVIOUS=$(PREVIOUS_DIR)/debug/portolan PORTOLAN_PREVIOUS_SOURCE=$(PREVIOUS_DIR)/source $(RUN_TIER)

# The length of `make test-chaos`, and the seed of its schedule. Without a seed, each run draws another one.
CHAOS_SECONDS ?= 180
CHAOS_SEED ?=
CHAOS = CHAOS_SECONDS=$(CHAOS_SECONDS) CHAOS_SEED=$(CHAOS_SEED) $(RUN_TIER)
test-chaos test-second-day: TIER_OPTIONS = --no-capture

.PHONY: test-chaos
test-chaos: root ## Hold five agents to their promises under random faults; CHAOS_SECONDS and CHAOS_SEED set the run
	@.ci/deps build demo namespaces
	@NEXTEST_RETRIES=0 $(CHAOS)

.PHONY: test-second-day
test-second-day: root ## Drain, reboot, rename and prune the nodes of a Swarm under load, with the same two settings
	@.ci/deps build demo test
	@$(CHAOS)

# tests/random/README.md explains the variables MODEL_*, which make passes on to the test.
.PHONY: test-model
test-model: TIER_OPTIONS = --no-capture
test-model: root ## Hold three agents to the manual under random steps; MODEL_SEED, MODEL_STEPS and MODEL_WORLD=swarm set the run
	@.ci/deps build demo test
	@$(MAKE) --no-print-directory previous
	@PORTOLAN_PREVIOUS=$(PREVIOUS_DIR)/debug/portolan NEXTEST_RETRIES=0 $(RUN_TIER)

.PHONY: test-packages
test-packages: root ## Install, upgrade and remove the packages on machines with systemd
	@.ci/deps build demo namespaces
	@$(MAKE) --no-print-directory packages
	@$(RUN_TIER)

.PHONY: test-load
test-load: CRATES = -p portolan-relay
test-load: TIER_OPTIONS = --release --no-capture
test-load: root ## Test an optimised relay with many connections
	@.ci/deps build demo
	@$(RUN_TIER)

.PHONY: test-machines
test-machines: root previous-source ## Upgrade, reboot and cut the power of virtual machines under load, and reboot a Swarm
	@.ci/deps build demo test kernels machines
	@CARGO='$(CARGO)' tests/machines/run $(or $(CARGO_TARGET_DIR),target) $(PREVIOUS_DIR)

# The version of cargo-deny to install if it is missing.
DENY_VERSION := 0.19.0

.PHONY: audit
audit: ## Check the crates for security advisories and for their licences; this needs the internet
	@$(CARGO) deny --version >/dev/null 2>&1 || $(CARGO) install --locked cargo-deny --version $(DENY_VERSION)
	$(CARGO) deny --locked check advisories licenses sources

.PHONY: lint-workflow
lint-workflow: ## Check the workflows with actionlint; if it is missing, it comes from conda-forge
	@dir=$(abspath $(or $(CARGO_TARGET_DIR),target))/actionlint; PATH=$$PATH:$$dir/bin; \
	    command -v actionlint >/dev/null || micromamba create -y -q -p "$$dir" --override-channels -c conda-forge actionlint || { \
	    echo 'actionlint is missing. Put it into PATH, or install micromamba, which fetches it.' >&2; exit 1; }; \
	    set -x; actionlint

.PHONY: lint
lint: ## Check format, clippy, docs and scripts
	@.ci/deps build lint
	shellcheck -x deploy/image deploy/image-files deploy/install.sh deploy/licences deploy/make-image deploy/packages \
	    deploy/package/* tests/machines/disk tests/machines/init tests/machines/run tests/arm64/*
	shellcheck .ci/format-c .ci/list-flaky .ci/run .ci/stages bench/run deploy/hetzner-address tests/debian.sh \
	    tests/changed tests/docker-path tests/fetch-debian tests/fetch-docker tests/fetch-engines tests/fetch-nft tests/quick \
	    tests/with-recent-nft
	shellcheck -x -P SCRIPTDIR tests/parity/run tests/parity/servers/*/start tests/parity/servers/*/ask
	.ci/format-c
	$(CARGO) fmt --all --check
	rustfmt --check --edition 2024 tests/fuzz/libfuzzer/main.rs tests/random/images/server.rs tests/parity/images/*.rs
	$(CARGO) clippy --locked --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS='-D warnings' $(CARGO) doc --locked --workspace --no-deps --quiet
	@$(CARGO) tree --locked --quiet --depth 0 --manifest-path tests/fuzz/libfuzzer/Cargo.toml >/dev/null \
	    || { echo 'Run `cargo update -w` in tests/fuzz/libfuzzer.' >&2; exit 1; }

TESTS := --workspace --lib --bins --tests
# A part of the names of the tests that `make nextest` or the target of a tier runs.
ONLY ?=
# More than CPUs, because tests with Docker engines and network namespaces often wait.
TESTS_AT_ONCE = $$(($$(nproc) + 2))
# The first kernel with the fast path is 5.15.
NO_FAST_PATH := $(shell uname -r | awk -F. '$$1 * 1000 + $$2 < 5015 { print "--profile no-fast-path" }')
# The tests are built outside this wrapper, which may bring another C library.
WITH_NFT = $(if $(filter nftables,$(TEST_FIREWALL)),tests/with-recent-nft $(NFT_DIR))
.PHONY: nextest
nextest: build
	@[ -z '$(NO_FAST_PATH)' ] || echo "Linux $$(uname -r) has no fast path: the tests that need it are left out." >&2
	@docker=$$($(DOCKER_PATH)) || exit; PATH=$${docker:+$$docker:}$$PATH; \
	$(CARGO) nextest --version >/dev/null 2>&1 || $(CARGO) install --locked cargo-nextest --version $(NEXTEST_VERSION) || exit; \
	$(if $(WITH_NFT),$(CARGO) nextest run --locked --no-run $(TESTS) || exit;) \
	set -x; NEXTEST_TEST_THREADS=$(TESTS_AT_ONCE) exec $(WITH_NFT) $(CARGO) nextest run --locked $(NO_FAST_PATH) $(TESTS) $(ONLY)

.PHONY: docs
docs: ## Generate docs/commands.md from the program's help, and the sample of all metrics
	PORTOLAN_WRITE_DOCS=1 $(CARGO) test --locked --workspace --lib --quiet -- the_page_of_commands_is_current \
	    the_sample_of_all_metrics_is_current

.PHONY: screenshot
screenshot: ## Take the pictures of the status page for the README and the manual
	@dir=$(abspath $(or $(CARGO_TARGET_DIR),target))/screenshots; \
	    PORTOLAN_SCREENSHOTS=$$dir $(MAKE) --no-print-directory test-browser && cp "$$dir/status.png" "$$dir/map.png" docs/pictures

.PHONY: test-fuzz fuzz-smoke
fuzz-smoke: test-fuzz
test-fuzz: ## Fuzz everything that reads input from outside, 10 seconds each
	@.ci/deps fuzz
	tests/fuzz/run 10

.PHONY: sim
sim: ## Simulate the gossip of 1000 nodes, and print its figures
	$(CARGO) run --locked --release -p portolan-gossip --example sim -- --nodes 1000

.PHONY: bench
bench: root release previous-source ## Measure Portolan beside other programs, and write the tables of docs/performance.md; ARGS selects parts
	@.ci/deps demo bench kernels
	$(STATIC) -p portolan-bench
	@cp "$$($(STATIC) -p portolan-ebpf --bench scale --message-format json-render-diagnostics \
	    | sed -n 's/.*"executable":"\([^"]*\)".*/\1/p')" $(STATIC_DIR)/scale
	$(STATIC) -p portolan-agent --manifest-path $(PREVIOUS_DIR)/source/Cargo.toml --target-dir $(PREVIOUS_DIR)
	PORTOLAN_PREVIOUS=$(PREVIOUS_DIR)/$(TARGET)/release/portolan bench/run $(STATIC_DIR) $(or $(CARGO_TARGET_DIR),target)/kernels $(ARGS)

.PHONY: clean
clean: ## Remove all build results
	$(CARGO) clean

.PHONY: root
root:
	@if [ "$$(id -u)" != 0 ]; then \
	    echo 'This creates network namespaces and needs root:' >&2; \
	    echo '    sudo env "PATH=$$PATH" make $(or $(GOAL),$(MAKECMDGOALS))' >&2; \
	    exit 1; \
	fi
