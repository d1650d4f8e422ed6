# One broker with embedded PostgreSQL, on http://127.0.0.1:6632:
#
#   docker compose -f packaging/compose/single.yaml up --wait
#
# To publish the port beyond loopback, replace JWT_ENABLED with a key (docs/operations/security.md).
name: queen

services:
  queen:
    build:
      context: ../..
      dockerfile: packaging/Dockerfile
    environment:
      JWT_ENABLED: "off"
    ports: ["127.0.0.1:6632:6632"]
    volumes: ["data:/var/lib/queen"]
    # The broker sizes its threads and memory budgets from these limits. To pin the threads, replace
    # `cpus` with a `cpuset` that no other container uses, and set QUEEN_PIN=auto.
    cpus: 2
    mem_limit: 2g
    # QUEEN_DRAIN_TIMEOUT_MS (70 s) plus 10 s.
    stop_grace_period: 80s
    restart: unless-stopped
    healthcheck:
      test: [CMD, curl, --fail, --silent, --noproxy, "*", "http://127.0.0.1:6632/readyz"]
      interval: 5s
      timeout: 3s
      # Covers the creation or recovery of the database.
      start_period: 10m

volumes:
  data:
