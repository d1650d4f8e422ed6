#!/usr/bin/env bash
# Checks the alert rules and the queries of the Grafana dashboard with promtool.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source tuning/prerequisites.sh

require_programs jq
tools=$target_dir/promtool
PATH=$PATH:$tools/usr/bin
mkdir -p "$tools"
if ! command -v promtool >/dev/null; then
  # Installing the package would start a Prometheus server, so it is only unpacked.
  as_root apt-get update -qq
  package=$([ -n "$(apt-cache madison promtool)" ] && echo promtool || echo prometheus)
  (cd "$tools" && apt-get download "$package" && dpkg --extract "$package"_*.deb .)
fi

jq '{groups: [{name: "grafana", rules: [.panels[] | .id as $id | .targets[]
  | {record: "panel\($id)\(.refId)", expr: (.expr | gsub("\\$__rate_interval"; "1m"))}]}]}' \
  tuning/monitoring/grafana.json >"$tools/grafana.yml"
promtool check rules tuning/monitoring/alerts.yml "$tools/grafana.yml"
promtool test rules tuning/monitoring/alerts_test.yml
