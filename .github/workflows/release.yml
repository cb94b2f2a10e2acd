# Tests a tag such as v0.5.0 and builds its packages. If all is well, publishes them with their installer and the image.
name: release
on:
  push:
    tags: ['v*']
permissions:
  contents: read
jobs:
  test:
    uses: ./.github/workflows/test.yml
  # Most users run these packages, and Debian's Docker lacks their latest changes.
  newest-docker:
    uses: ./.github/workflows/newest-docker.yml
  audit:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install
      - run: make audit
  packages:
    strategy:
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.machine }}
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install
      # `portolan swarm install` of these packages uses this image by default.
      - run: env "PORTOLAN_RELEASE_IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}" make packages
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.machine }}
          # The release gets one file with the sums of both architectures.
          path: |
            target/packages
            !target/packages/SHA256SUMS
  # Installs the very files that the release publishes.
  install:
    needs: packages
    strategy:
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.machine }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: ${{ matrix.machine }}
          path: packages
      - name: Install the package, and publish a port from the image
        run: |
          sudo sh packages/install.sh
          docker load -i "packages/portolan-image_$(uname -m).tar"
          docker run -d --label portolan.publish=8080:80 "portolan:${GITHUB_REF_NAME#v}" whoami --http 80
          curl --fail --retry 30 --retry-all-errors --retry-delay 1 http://127.0.0.1:8080/
          sudo portolan status
          sudo apt-get purge -y portolan
  release:
    needs: [test, newest-docker, audit, packages, install]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: packages
          merge-multiple: true
      - name: Publish the image of both architectures under one tag
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${TAG#v}
          echo "$GH_TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          for machine in x86_64 aarch64; do
            docker load -i "packages/portolan-image_$machine.tar"
            # This fails if the tag does not name the program's version.
            docker tag "portolan:${TAG#v}" "$image-$machine"
            docker push "$image-$machine"
          done
          docker buildx imagetools create --tag "$image" "$image-x86_64" "$image-aarch64"
          echo "IMAGE=$image" >>"$GITHUB_ENV"
        env:
          GH_TOKEN: ${{ github.token }}
          TAG: ${{ github.ref_name }}
      - run: |
          cd packages
          sha256sum install.sh portolan* >SHA256SUMS
          notes="On a manager of a Swarm: \`docker run --rm -v /var/run/docker.sock:/var/run/docker.sock $IMAGE swarm install\`"
          gh release create "$TAG" --repo "$GITHUB_REPOSITORY" --notes "$notes" --generate-notes ./*
        env:
          GH_TOKEN: ${{ github.token }}
          TAG: ${{ github.ref_name }}
