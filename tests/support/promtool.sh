#!/usr/bin/env bash
# Checks the alert rules and the queries of the Grafana dashboard with promtool, and the dashboard's
# layout and variables.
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

readonly dashboard=tuning/monitoring/grafana.json
# A collapsed row contains its panels.
readonly definitions='
  def panels: .panels[] | ., .panels[]?;
  def queries: panels | .targets[]?.expr;
  def variable_queries: .templating.list[] | select(.type == "query") | .query;'
problems=$(jq --raw-output "$definitions"'
  def overlap($a; $b): $a.x < $b.x + $b.w and $b.x < $a.x + $a.w and $a.y < $b.y + $b.h and $b.y < $a.y + $a.h;
  ([panels.id] | group_by(.)[] | select(length > 1) | "several panels have the id \(.[0])"),
  (.panels[] as $a | .panels[] | select(.id > $a.id and overlap(.gridPos; $a.gridPos))
    | "panels \($a.id) and \(.id) overlap"),
  (panels | select(.gridPos.x + .gridPos.w > 24) | "panel \(.id) extends beyond the grid"),
  ([queries, variable_queries | scan("\\$\\{?(\\w+)")[]] - [.templating.list[].name, "__rate_interval"]
    | unique[] | "the variable \(.) is not defined"),
  (queries | scan("queen_service_\\w+(?:\\{[^}]*)?") | select(contains("service=~\"$service\"") | not)
    | "\(.) ignores the service selector")' "$dashboard")
if [ -n "$problems" ]; then
  say "$dashboard: $problems"
  exit 1
fi

# `label_values(SELECTOR, LABEL)` is a function of Grafana, so only its selector is PromQL.
jq "$definitions"'
  [queries, (variable_queries | capture("^label_values\\((?<selector>.*), \\w+\\)$").selector // error)]
  | {groups: [{name: "grafana", rules: [to_entries[]
    | {record: "query\(.key)", expr: (.value | gsub("\\$__rate_interval"; "1m"))}]}]}' \
  "$dashboard" >"$tools/grafana.yml"
promtool check rules tuning/monitoring/alerts.yml "$tools/grafana.yml"
promtool test rules tuning/monitoring/alerts_test.yml
