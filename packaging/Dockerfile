# Build from the repository root: docker build -f packaging/Dockerfile -t queen .
# To use the executable DIR/queen instead of compiling, add: --build-context binary=DIR
# Run with --stop-timeout 80, because a stopping broker waits up to 70 s for calls.
# docs/operations/deployment.md states what has been tested.

FROM rust:1.100-bookworm AS binary
RUN rustup component add llvm-tools
WORKDIR /src
COPY . .
RUN bash packaging/build.sh && install -s target/tuned/queen /queen

FROM debian:bookworm-slim
# The major version is fixed, because no other can open the data directory.
# curl is for health checks. libnss-wrapper and the directory's mode let the image run as any user id.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl libnss-wrapper postgresql-common tini \
    && echo 'create_main_cluster = false' >> /etc/postgresql-common/createcluster.conf \
    && apt-get install -y --no-install-recommends postgresql-15 \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 6632 --user-group --home-dir /var/lib/queen queen \
    && install -d -o queen -g queen -m 0777 /var/lib/queen
COPY --from=binary /queen /usr/local/bin/queen

# Containers on one host would all pin their threads to the same CPUs.
ENV QUEEN_BIND_ADDR=0.0.0.0 QUEEN_DATA_DIR=/var/lib/queen QUEEN_PIN=off
USER 6632
VOLUME /var/lib/queen
EXPOSE 6632
# tini reaps the backends that a crash of embedded PostgreSQL leaves behind. With -s it
# does so even if it is not process 1.
ENTRYPOINT ["tini", "-s", "--", "queen"]
