# Runs the tiers of tests as parallel jobs: for pull requests, for main, and before a release.
name: test
on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
permissions:
  contents: read
concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
# .ci/run has the same settings, with their reasons.
env:
  CARGO_INCREMENTAL: 0
  CARGO_PROFILE_DEV_DEBUG: 'false'
  CHAOS_SEED: 1
  NEXTEST_RETRIES: 1
  PROPTEST_RNG_SEED: 1
jobs:
  # This runs as on a contributor's machine: without a container, and as a user who has sudo.
  quick:
    strategy:
      fail-fast: false
      matrix:
        machine: [ubuntu-22.04, ubuntu-24.04, ubuntu-24.04-arm]
        # GitHub retires this runner in April 2027, so no release waits for it.
        exclude:
          - machine: ${{ github.ref_type == 'tag' && 'ubuntu-22.04' || '' }}
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install
      - run: .ci/list-flaky make test
  tier:
    name: ${{ matrix.make }}
    strategy:
      fail-fast: false
      matrix:
        make:
          - lint lint-workflow
          - test-fuzz
          # The first target installs a second clang, which the packet tests then try too.
          - test-namespaces test
          - test-docker
          - test-docker TEST_DOCKER=newest
          - test-swarm TEST_DOCKER=newest
          - test-hosts
          - test-dockerfile
          - test-engines TEST_DOCKER=newest
          - test-nft TEST_DOCKER=newest
          - test-browser
          - test-upgrade
          - test-unsupported
          - test-chaos
          - test-model MODEL_TRACE=tests/random/traces
          - test-second-day TEST_DOCKER=newest
          - test-parity-quick TEST_DOCKER=newest
          - test-parity-engines TEST_DOCKER=newest
          - test-parity PARITY_SUBJECTS=matrix,inside,sockets
          - test-load
          - test-packages
          - test-kernels KERNELS=install
          - test-kernels KERNELS=between
          - test-kernels KERNELS='package 6.1'
          - test-kernels KERNELS=5.10
        # These two need Debian releases that are in testing or out of support, so no release waits for them.
        exclude:
          - make: ${{ github.ref_type == 'tag' && 'test-nft TEST_DOCKER=newest' || '' }}
          - make: ${{ github.ref_type == 'tag' && 'test-kernels KERNELS=5.10' || '' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests are written for Debian 12. They create namespaces and cgroups, and start Docker engines.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --cgroupns=host
      volumes:
        - /lib/modules:/lib/modules:ro
        # An engine cannot keep its layers on the container's own overlay file system.
        - /tmp
        - /var/tmp
    steps:
      - uses: actions/checkout@v4
        with:
          # The tests of upgrades build earlier commits.
          fetch-depth: 0
      # A Swarm needs this module, and a hosted runner does not load it.
      - run: apt-get update -qq && apt-get install -y -qq kmod && modprobe br_netfilter
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup toolchain install
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest@0.9.143
      # The Makefile fetches Nomad, Compose, Podman 5, Traefik and actionlint with micromamba, and the rest with apt.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      - run: .ci/list-flaky make ${{ matrix.make }}
        env:
          BOOT_SECONDS: 4200
          # For a release, the newest Docker is that of Debian's stable release.
          DOCKER_SUITE: ${{ github.ref_type == 'tag' && 'trixie' || 'forky' }}
