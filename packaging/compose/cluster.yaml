# Three brokers on 127.0.0.1:6633 to 6635, and their PostgreSQL server:
#
#   POSTGRES_PASSWORD=... docker compose -f packaging/compose/cluster.yaml up --wait
#
# To publish the ports beyond loopback, replace JWT_ENABLED with a key (docs/operations/security.md).
name: queen-cluster

x-environment: &environment
  JWT_ENABLED: "off"
  PG_HOST: postgres
  # The server has no certificate, and is reachable only on this project's network.
  PG_SSLMODE: disable
  PG_USER: queen
  PG_DATABASE: queen
  PG_PASSWORD: &password ${POSTGRES_PASSWORD:?choose a password for the database}

x-broker: &broker
  build:
    context: ../..
    dockerfile: packaging/Dockerfile
  depends_on:
    postgres: {condition: service_healthy}
  # The broker sizes its threads and memory budgets from these limits. To pin the threads, replace
  # `cpus` with a different `cpuset` for each broker, and set QUEEN_PIN=auto.
  cpus: 2
  mem_limit: 1g
  # QUEEN_DRAIN_TIMEOUT_MS (70 s) plus 10 s.
  stop_grace_period: 80s
  restart: unless-stopped
  healthcheck:
    test: [CMD, curl, --fail, --silent, --noproxy, "*", "http://127.0.0.1:6632/readyz"]
    interval: 5s
    timeout: 3s
    start_period: 1m

services:
  postgres:
    # The version of the broker image's pg_dump, which `queen backup` runs.
    image: postgres:15
    environment:
      POSTGRES_USER: queen
      POSTGRES_PASSWORD: *password
    volumes: ["postgres:/var/lib/postgresql/data"]
    stop_grace_period: 1m
    restart: unless-stopped
    healthcheck:
      # Over TCP, because the server that initializes the database listens only on a socket.
      test: [CMD, pg_isready, --host=127.0.0.1, --username=queen]
      interval: 2s
      start_period: 10m

  queen-1:
    <<: *broker
    environment:
      <<: *environment
      QUEEN_ADVERTISE_ADDR: queen-1:6632
    ports: ["127.0.0.1:6633:6632"]
    volumes: ["queen-1:/var/lib/queen"]

  queen-2:
    <<: *broker
    environment:
      <<: *environment
      QUEEN_ADVERTISE_ADDR: queen-2:6632
    ports: ["127.0.0.1:6634:6632"]
    volumes: ["queen-2:/var/lib/queen"]

  queen-3:
    <<: *broker
    environment:
      <<: *environment
      QUEEN_ADVERTISE_ADDR: queen-3:6632
    ports: ["127.0.0.1:6635:6632"]
    volumes: ["queen-3:/var/lib/queen"]

volumes:
  postgres:
  queen-1:
  queen-2:
  queen-3:
