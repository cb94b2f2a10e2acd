# Builds Portolan's image with nothing but Docker: docker build -t portolan:VERSION .
# `make image` does this on a machine that cannot build it natively.

# Keep these two versions equal to that in rust-toolchain.toml.
FROM rust:1.95.0-bookworm AS build
# Otherwise rustup would download the components that rust-toolchain.toml lists for the lints.
ENV RUSTUP_TOOLCHAIN=1.95.0
WORKDIR /src
# This layer outlasts changes of the source.
COPY .ci/deps .ci/deps
RUN .ci/deps build image
COPY . .
# CLANG=none leaves the fast path out.
ARG CLANG
RUN make release && deploy/image-files target/release/portolan /image && rm -rf target

# deploy/image reads the last three instructions.
FROM scratch
COPY --from=build /image/ /
ENV PATH=/bin
ENTRYPOINT ["portolan"]
CMD ["agent"]
