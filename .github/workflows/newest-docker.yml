# Runs the tiers that use Docker with the newest packages from Docker itself. Debian's are months behind them.
# A release waits for this workflow. The weekly run shows a change in Docker before that.
name: newest-docker
on:
  schedule:
    - cron: '17 3 * * 1'
  workflow_dispatch:
  workflow_call:
permissions:
  contents: read
# .ci/run has the same settings, with their reasons.
env:
  CARGO_INCREMENTAL: 0
  CARGO_PROFILE_DEV_DEBUG: 'false'
  CHAOS_SEED: 1
  NEXTEST_RETRIES: 1
jobs:
  tier:
    name: ${{ matrix.make }}
    strategy:
      fail-fast: false
      matrix:
        make:
          - test-docker
          - test-docker TEST_FIREWALL=nftables
          - test-swarm
          - test-swarm TEST_FIREWALL=nftables
          - test-engines
          - test-second-day
          - test-parity-quick
          - test-upgrade
          - test-kernels KERNELS=install
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # test.yml has the same container, with the reasons.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --cgroupns=host
      volumes:
        - /lib/modules:/lib/modules:ro
        - /tmp
        - /var/tmp
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      # A Swarm needs this module, and a hosted runner does not load it.
      - run: apt-get update -qq && apt-get install -y -qq kmod && modprobe br_netfilter
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup toolchain install
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest@0.9.143
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      # The packages conflict with Debian's docker.io, which the Makefile installs, so they are only unpacked.
      - name: Unpack Docker's packages
        working-directory: /var/tmp
        run: |
          repository=https://download.docker.com/linux/debian
          curl -fsSL "$repository/gpg" -o /etc/apt/keyrings/docker.asc
          echo "deb [signed-by=/etc/apt/keyrings/docker.asc] $repository bookworm stable" >/etc/apt/sources.list.d/docker.list
          apt-get update
          apt-get download docker-ce docker-ce-cli containerd.io
          rm /etc/apt/sources.list.d/docker.list
          for package in ./*.deb; do dpkg -x "$package" /opt/docker; done
      - run: .ci/list-flaky make ${{ matrix.make }} TEST_DOCKER=/opt/docker/usr/bin
        env:
          BOOT_SECONDS: 4200
