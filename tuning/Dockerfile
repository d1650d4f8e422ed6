# Compile the broker, from the repository root:
#   docker build -f tuning/Dockerfile -t queen .
# Or use an executable that is at DIR/amd64/queen or DIR/arm64/queen:
#   docker build -f tuning/Dockerfile -t queen --build-arg BINARY=prebuilt DIR
# docs/deployment.md states what has been tested.
ARG BINARY=source

FROM rust:1-bookworm AS source
WORKDIR /src
COPY . .
RUN cargo build --release --locked --bin queen && install -s target/release/queen /queen

FROM scratch AS prebuilt
ARG TARGETARCH
COPY $TARGETARCH/queen /queen

FROM $BINARY AS binary

FROM debian:bookworm-slim
# The major version is fixed, because no other can open the data directory.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates postgresql-common tini \
    && echo 'create_main_cluster = false' >> /etc/postgresql-common/createcluster.conf \
    && apt-get install -y --no-install-recommends postgresql-15 \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 6632 --user-group --home-dir /var/lib/queen queen \
    && install -d -o queen -g queen -m 0700 /var/lib/queen
COPY --from=binary /queen /usr/local/bin/queen

# Containers on one host would all pin their threads to the same CPUs.
ENV QUEEN_BIND_ADDR=0.0.0.0 QUEEN_DATA_DIR=/var/lib/queen QUEEN_PIN=off
USER 6632
VOLUME /var/lib/queen
EXPOSE 6632
# tini reaps the backends that a crash of embedded PostgreSQL leaves behind.
ENTRYPOINT ["tini", "--", "queen"]
