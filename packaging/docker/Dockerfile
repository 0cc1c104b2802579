# Build from the repository root, with BuildKit:
#
#   docker build -f packaging/docker/Dockerfile -t stratakv .
#
# scripts/image.sh builds the image around a finished binary instead.

FROM mambaorg/micromamba:2 AS micromamba

# On Debian 12, because a binary needs at least the C library that it was built with.
FROM rust:1.100-bookworm AS build
RUN apt-get update \
    && apt-get install -y --no-install-recommends libclang-dev \
    && rm -rf /var/lib/apt/lists/*
COPY --from=micromamba /usr/bin/micromamba /usr/local/bin/micromamba
COPY scripts/install-gcc.sh /usr/local/bin/
RUN install-gcc.sh /usr/local
WORKDIR /src
COPY . .
ENV STRATA_CACHE=/var/cache/strata ROCKSDB_LIB_DIR=/var/cache/strata/rocksdb ROCKSDB_STATIC=1 \
    CARGO_TARGET_DIR=/src/target
# jemalloc fails on pages larger than it was built for, and arm64 kernels use up to 64 KiB.
ENV AARCH64_UNKNOWN_LINUX_GNU_JEMALLOC_SYS_WITH_LG_PAGE=16
# For `strata --version`. The build context has no Git history.
ARG BUILD_COMMIT=
# setup.sh compiles RocksDB unless the cache has it. Symbols are kept for backtraces.
RUN --mount=type=cache,target=/var/cache/strata,sharing=locked \
    --mount=type=cache,target=/usr/local/cargo/registry,sharing=locked \
    scripts/setup.sh \
    && cargo build --profile dist --locked -p strata \
    && strip --strip-debug -o /strata target/dist/strata \
    && scripts/check-portable.sh /strata \
    && scripts/notices.sh >/NOTICES \
    && rm -rf target

FROM debian:bookworm-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl \
    && rm -rf /var/lib/apt/lists/*
# A new volume inherits the owner and mode of its directory: one for data, and one for `strata init`.
RUN groupadd --gid 10001 strata \
    && useradd --uid 10001 --gid strata --no-log-init --home-dir /var/lib/strata \
        --shell /usr/sbin/nologin strata \
    && install -d -o strata -g strata -m 700 /var/lib/strata /etc/strata
COPY --from=build /strata /usr/local/bin/strata
COPY --from=build /NOTICES /usr/share/doc/strata/NOTICES
COPY --chmod=755 packaging/docker/entrypoint.sh /usr/local/bin/entrypoint.sh
COPY LICENSE /usr/share/doc/strata/copyright
USER 10001:10001
VOLUME /var/lib/strata
EXPOSE 2379
ENV HEALTHCHECK_URL=http://127.0.0.1:2379/healthz
HEALTHCHECK --interval=5s --timeout=5s --start-period=60s \
    CMD curl --fail --silent --show-error --noproxy '*' "$HEALTHCHECK_URL" || exit 1
STOPSIGNAL SIGTERM
# Runs `strata` with the container's arguments. Without any, it runs a single node.
ENTRYPOINT ["/usr/local/bin/entrypoint.sh"]
CMD []
