#!/usr/bin/env bash
# Applies the recommendations of check.sh, writes an undo script, then checks again. Changes last
# until the next boot; README.md explains how to persist them.
#
#   sudo bash tuning/apply.sh [--dry-run] [--idle] [--interrupts] [--io-uring] [check.sh options]
#
#   (always)      fixes governor, huge pages, swappiness, NUMA balancing, backlogs and nr_open
#   --idle        disables deep C-states on the shards' CPUs; costs power and turbo headroom
#   --interrupts  moves NIC interrupts and packet steering off the shards' CPUs
#   --io-uring    enables io_uring for all processes, which widens the kernel's attack surface
#   --dry-run     changes nothing and needs no privileges
#   --undo FILE   path of the undo script (default: a new file in /var/lib/queen-tuning)
#   --pin, --shards, --pid, --max-connections and --root are passed to check.sh
#
# Exit status: that of check.sh, 2 for invalid arguments, or 3 if the kernel rejected a setting.
set -euo pipefail

check=$(dirname "${BASH_SOURCE[0]}")/check.sh
dry_run=no undo="" root="" classes=" safe " rejected=0 changed=0
arguments=()

usage() {
  printf 'apply.sh: %s; see the top of the script for usage\n' "$1" >&2
  exit 2
}

while [ $# -gt 0 ]; do
  case $1 in
    --dry-run) dry_run=yes ;;
    --idle | --interrupts | --io-uring) classes+="${1#--} " ;;
    --undo | --pin | --shards | --pid | --max-connections | --root)
      [ $# -ge 2 ] || usage "$1 needs a value"
      case $1 in
        --undo) undo=$2 ;;
        --root) root=${2%/} ;&
        *) arguments+=("$1" "$2") ;;
      esac
      shift
      ;;
    *) usage "unknown argument $1" ;;
  esac
  shift
done
if [ "$dry_run" = no ] && [ -z "$root" ] && [ "$(id -u)" -ne 0 ]; then
  usage "run as root, or use --dry-run to preview the changes"
fi

# Prints a file's first line, or its bracketed choice if it has one.
value_of() {
  local line=""
  IFS= read -r line <"$1" || [ -n "$line" ] || return 1
  [[ $line =~ \[([^]]+)\] ]] && line=${BASH_REMATCH[1]}
  printf '%s' "$line"
}

begin_undo() {
  if [ -z "$undo" ]; then
    install -d -m 0700 /var/lib/queen-tuning
    undo=/var/lib/queen-tuning/undo-$(date +%Y%m%dT%H%M%S)-$$.sh
  fi
  # Never overwrite an undo script: it has the original values.
  (set -o noclobber && umask 077 && cat >"$undo") <<'END'
#!/usr/bin/env bash
# Reverts apply.sh. If there are several such scripts, run the newest first.
set -euo pipefail
status=0
back() {
  if printf '%s\n' "$2" >"$1"; then
    printf 'back        %s | %s\n' "$1" "$2"
  else
    status=1
  fi
}
trap 'exit $status' EXIT
END
}

# set_value NAME PATH NEW
set_value() {
  local old now
  old=$(value_of "$root$2") || old=""
  if [ "$dry_run" = yes ]; then
    printf 'would set   %s: %s | %s -> %s\n' "$1" "$2" "$old" "$3"
    return
  fi
  [ "$changed" -gt 0 ] || [ "$rejected" -gt 0 ] || begin_undo
  # Recorded first, so that an interrupted change is also undone.
  printf 'back %q %q\n' "$root$2" "$old" >>"$undo"
  if { printf '%s\n' "$3" >"$root$2"; } 2>/dev/null; then
    now=$(value_of "$root$2") || now=""
    printf 'set         %s: %s | %s -> %s\n' "$1" "$2" "$old" "$now"
    changed=$((changed + 1))
  else
    printf 'rejected    %s: %s | %s -> %s\n' "$1" "$2" "$old" "$3"
    rejected=$((rejected + 1))
  fi
}

# Status 1 only means that a finding is bad.
status=0
fixes=$(bash "$check" --fixes ${arguments[@]+"${arguments[@]}"}) || status=$?
[ "$status" -le 1 ] || exit "$status"

while IFS=$'\t' read -r class name path new; do
  [ -n "$class" ] || continue
  if [[ $classes == *" $class "* ]]; then
    set_value "$name" "$path" "$new"
  else
    printf 'left        %s: %s | --%s sets it to %s\n' "$name" "$path" "$class" "$new"
  fi
done <<<"$fixes"

if [ "$dry_run" = yes ]; then
  exit 0
fi
[ -z "$undo" ] || [ ! -e "$undo" ] || printf 'undo with   bash %s\n' "$undo"
status=0
bash "$check" ${arguments[@]+"${arguments[@]}"} || status=$?
[ "$rejected" -eq 0 ] || status=3
exit "$status"
