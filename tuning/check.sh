#!/usr/bin/env bash
# Reports host settings that hurt latency. Read-only; needs no privileges. The paths are described
# in the kernel documentation (admin-guide, networking/scaling, proc(5), sysfs).
#
#   bash tuning/check.sh [--pin LIST --shards N] [--pid PID] [--max-connections N]
#
#   --pin LIST, --shards N  the CPU layout (default: QUEEN_PIN and QUEEN_SHARDS, else the layout
#                           of the running broker). For the layout of `auto` in the service, run
#                           `taskset -c 0-1023 queen cpus --all`
#   --pid PID               the broker to inspect (default: the first queen process with a shard thread)
#   --max-connections N     as QUEEN_MAX_CONNECTIONS
#   --root DIR              inspects DIR/proc and DIR/sys instead of this machine
#   --fixes                 prints the changes for apply.sh: class, name, path, new value
#
# Output: LEVEL  NAME: current | recommended | reason. Levels: ok, note (informational), warn (costs
# latency or capacity under load), bad (severe), unknown.
# Exit status: 0, 1 if a finding is bad, or 2 for invalid arguments.
set -euo pipefail

# As in src/types/limits.rs (LISTEN_BACKLOG), src/config/open_files.rs (for one shard).
readonly backlog=4096 reserved_files=128
# Separates the shallow C-states of current processors from the deep ones.
readonly idle_exit_us_max=10
# Memory that an io_uring runtime locks per thread.
readonly memlock_shard_kb=512

root="" fixes=no pid="" pin=${QUEEN_PIN:-} shards=${QUEEN_SHARDS:-}
max_connections=${QUEEN_MAX_CONNECTIONS:-65536}
declare -A count=([ok]=0 [note]=0 [warn]=0 [bad]=0 ["unknown"]=0)
declare -A colour=([ok]=32 [note]=36 [warn]=33 [bad]=31 ["unknown"]=35)

usage() {
  printf 'check.sh: %s; see the top of the script for usage\n' "$1" >&2
  exit 2
}

number() {
  [[ $2 =~ ^[0-9]{1,9}$ ]] || usage "$1 is not a number: $2"
}

while [ $# -gt 0 ]; do
  case $1 in
    --fixes) fixes=yes ;;
    --pin | --shards | --pid | --max-connections | --root)
      [ $# -ge 2 ] || usage "$1 needs a value"
      case $1 in
        --pin) pin=$2 ;;
        --shards) shards=$2 ;;
        --pid) pid=$2 ;;
        --max-connections) max_connections=$2 ;;
        --root) root=${2%/} ;;
      esac
      shift
      ;;
    *) usage "unknown argument $1" ;;
  esac
  shift
done
number --max-connections "$max_connections"
max_connections=$((10#$max_connections))
[ -z "$shards" ] || number --shards "$shards"
[ -z "$pid" ] || number --pid "$pid"

# --- shared functions ----------------------------------------------------------------------------

# Reads a file's first line into `value`. Fails if the file is unreadable or empty.
read_value() {
  value=""
  [ -r "$root$1" ] || return 1
  { IFS= read -r value <"$root$1" || [ -n "$value" ]; } 2>/dev/null
}

# finding LEVEL NAME CURRENT RECOMMENDED REASON
finding() {
  count[$1]=$((count[$1] + 1))
  [ "$fixes" = no ] || return 0
  local level
  printf -v level '%-11s' "$1"
  if [ -t 1 ] && [ -z "${NO_COLOR:-}" ]; then
    level=$'\e['"${colour[$1]}m$level"$'\e[0m'
  fi
  printf '%s %s: %s | %s | %s\n' "$level" "$2" "$3" "$4" "$5"
}

# fix CLASS NAME PATH NEW
fix() {
  [ "$fixes" = no ] || printf '%s\t%s\t%s\t%s\n' "$@"
}

# Expands a CPU list such as 0,2-5 into `expanded`. Fails on invalid input.
expand() {
  local part first last
  expanded=""
  for part in ${1//,/ }; do
    [[ $part =~ ^([0-9]{1,5})(-([0-9]{1,5}))?$ ]] || return 1
    first=$((10#${BASH_REMATCH[1]}))
    last=$((10#${BASH_REMATCH[3]:-$first}))
    for (( ; first <= last; first++)); do expanded+=" $first"; done
  done
  expanded=${expanded# }
}

# The inverse of expand.
collapse() {
  local cpu first="" last="" text=""
  for cpu in $(printf '%s\n' "$@" | sort -nu); do
    if [ -n "$last" ] && [ "$cpu" -eq $((last + 1)) ]; then
      last=$cpu
      continue
    fi
    [ -z "$last" ] || text+=",$first$([ "$first" = "$last" ] || printf -- '-%s' "$last")"
    first=$cpu last=$cpu
  done
  [ -z "$last" ] || text+=",$first$([ "$first" = "$last" ] || printf -- '-%s' "$last")"
  printf '%s' "${text#,}"
}

# Intersection and difference of two word lists.
both() {
  local word
  for word in $1; do if [[ " $2 " == *" $word "* ]]; then printf '%s ' "$word"; fi; done
}
without() {
  local word
  for word in $1; do if [[ " $2 " != *" $word "* ]]; then printf '%s ' "$word"; fi; done
}

# Convert between CPU numbers and a kernel mask (hexadecimal, comma-separated 32-bit groups).
cpus_of_mask() {
  local digits=${1//,/} at digit bit
  for ((at = 0; at < ${#digits}; at++)); do
    digit=$((16#${digits:${#digits}-1-at:1}))
    for bit in 0 1 2 3; do
      if (((digit >> bit) & 1)); then printf '%d ' $((4 * at + bit)); fi
    done
  done
}
mask_of_cpus() {
  local words=() cpu at text="" last=0
  for cpu in $1; do
    at=$((cpu / 32))
    words[at]=$((${words[at]:-0} | (1 << (cpu % 32))))
    if ((at > last)); then last=$at; fi
  done
  for ((at = last; at >= 0; at--)); do
    printf -v text '%s,%08x' "$text" "${words[at]:-0}"
  done
  printf '%s' "${text#,}"
}

# Reads the bracketed choice of a sysfs file into `value`.
chosen() {
  read_value "$1" || return 1
  [[ $value =~ \[([^]]+)\] ]] && value=${BASH_REMATCH[1]}
}

# --- the machine and the broker ------------------------------------------------------------------

online=""
if read_value /sys/devices/system/cpu/online && expand "$value"; then online=$expanded; fi
isolated=""
if read_value /sys/devices/system/cpu/isolated && expand "$value"; then isolated=$expanded; fi

check_machine() {
  local kind="" place="no container seen" steal=""
  if [ -r "$root/proc/cpuinfo" ] && grep -qw -m 1 hypervisor "$root/proc/cpuinfo"; then
    kind="a virtual machine"
  elif read_value /sys/hypervisor/type; then
    kind="a virtual machine ($value)"
  elif read_value /sys/class/dmi/id/product_name && [[ $value =~ KVM|Virtual|VMware|HVM ]]; then
    kind="a virtual machine ($value)"
  fi
  if [ -e "$root/.dockerenv" ] || [ -e "$root/run/.containerenv" ] || [ -e "$root/run/systemd/container" ]; then
    place="in a container"
  fi
  if read_value /proc/stat; then
    # cpu user nice system idle iowait irq softirq steal, in ticks (proc(5)).
    read -r -a value <<<"$value"
    local total=0 part
    for part in "${value[@]:1:8}"; do total=$((total + part)); done
    if [ "$total" -gt 0 ]; then
      part=$((${value[8]:-0} * 1000 / total))
      steal="; stolen since boot: $((part / 10)).$((part % 10)) % of CPU time"
    fi
    unset value
  fi
  if [ -n "$kind" ]; then
    finding note machine "$kind, $place$steal" "no change" \
      "the hypervisor controls frequency, C-states and steal time"
  else
    finding ok machine "no sign of a hypervisor, $place$steal" "no change" \
      "settings apply directly to the hardware"
  fi
}

# Commands such as `queen reply` have the broker's process name, but no shard thread.
irqbalance=""
for file in "$root"/proc/[0-9]*/comm; do
  read_value "${file#"$root"}" || continue
  file=${file%/comm}
  case $value in
    queen) if [ -z "$pid" ] && grep -qs '^shard-' "$file"/task/*/comm; then pid=${file##*/}; fi ;;
    irqbalance) irqbalance=${file##*/} ;;
  esac
done

# `pins` has one CPU per shard, or - if it is not pinned. `engine` has the engine's CPUs.
pins="" engine="" source=""
pins_of_settings() {
  local list=()
  source="QUEEN_PIN=$pin, QUEEN_SHARDS=$shards"
  [ -n "$shards" ] || usage "--pin needs --shards"
  shards=$((10#$shards))
  case ${pin,,} in
    off) pins=$(for ((i = 0; i < shards; i++)); do printf -- '- '; done) ;;
    *)
      expand "$pin" || usage "QUEEN_PIN is not a CPU list: $pin"
      read -r -a list <<<"$expanded"
      [ ${#list[@]} -ge "$shards" ] || usage "QUEEN_PIN names fewer CPUs than there are shards"
      pins=${list[*]:0:shards} engine=${list[*]:shards}
      ;;
  esac
}
pins_of_broker() {
  local task mask
  source="broker $pid"
  for task in "$root/proc/$pid/task"/*; do
    read_value "${task#"$root"}/comm" || continue
    [[ $value == shard-* || $value == engine ]] || continue
    mask=$(sed -n 's/^Cpus_allowed_list:[[:space:]]*//p' "$task/status" 2>/dev/null) || continue
    expand "$mask" || continue
    if [ "$value" = engine ]; then
      engine=$expanded
    elif [[ $expanded == *" "* ]]; then
      pins+=" -"
    else
      pins+=" $expanded"
    fi
  done
  pins=${pins# }
}
# Only the broker knows what `auto` chooses.
if [ -n "$pin" ] && [ "${pin,,}" != auto ]; then
  pins_of_settings
elif [ -n "$pid" ]; then
  pins_of_broker
fi
pinned=${pins//-/}
read -r -a pinned <<<"$pinned"
pinned=${pinned[*]}
shards=$(wc -w <<<"$pins")
free=$(without "$online" "$pinned")
where="the shards' CPUs"
[ -n "$pinned" ] || where="all CPUs"
watched=${pinned:-$online}

check_pins() {
  local twice siblings shared="" beside="" cpu missing
  if [ -z "$pins" ]; then
    finding unknown pins "no running shards found${pid:+ in broker $pid} and no --pin list is given" \
      "a dedicated CPU per shard" "the interrupt and isolation checks need the shards' CPUs"
    return
  fi
  missing=$(without "$pinned" "$online")
  twice=$(tr ' ' '\n' <<<"$pinned" | sort -n | uniq -d | tr '\n' ' ')
  if [ -n "$online" ] && [ -n "$missing" ]; then
    finding bad pins "$source: CPU $(collapse $missing) is not online" "online CPUs" \
      "the broker refuses to start on a CPU that it may not use"
  elif [ -n "$twice" ]; then
    finding bad pins "$source: several shards on CPU $(collapse $twice)" "one shard per CPU" \
      "the shards preempt each other"
  elif [ "$pinned" != "$pins" ]; then
    finding warn pins "$source: $(wc -w <<<"${pins//[0-9]/}") of $shards shards not pinned" \
      "a dedicated CPU per shard" \
      "migration and preemption add latency"
  else
    finding ok pins "$source: shards on CPU $(collapse $pinned), engine on ${engine:+CPU }$(
      [ -n "$engine" ] && collapse $engine || printf 'any')" "a dedicated CPU per shard" \
      "broker threads do not compete for CPUs"
  fi
  for cpu in $pinned; do
    read_value "/sys/devices/system/cpu/cpu$cpu/topology/thread_siblings_list" || continue
    expand "$value" || continue
    siblings=$(without "$expanded" "$cpu")
    beside+=" $siblings"
    shared+=" $(both "$siblings" "$pinned")"
  done
  if [ -n "${shared// /}" ]; then
    finding warn smt "shards on CPU $(collapse $shared) share a core with another shard" \
      "one shard per core" "two threads of a core slow each other down when both are busy"
  elif [ -n "${beside// /}" ]; then
    finding note smt "SMT siblings of shards: CPU $(collapse $beside)" "idle, or SMT off" \
      "two threads of a core slow each other down when both are busy"
  else
    finding ok smt "no shard's core has a second thread" "one shard per core" \
      "two threads of a core slow each other down when both are busy"
  fi
}

# --- processors ----------------------------------------------------------------------------------

check_governor() {
  local cpu driver slow="" dynamic="" seen=""
  for cpu in $online; do
    read_value "/sys/devices/system/cpu/cpu$cpu/cpufreq/scaling_governor" || continue
    seen+=" $cpu"
    [ "$value" != performance ] || continue
    local governor=$value
    driver=""
    if read_value "/sys/devices/system/cpu/cpu$cpu/cpufreq/scaling_driver"; then driver=$value; fi
    # With the active P-state drivers powersave scales with load; otherwise it is the minimum.
    if [ "$governor" = powersave ] && [[ $driver != intel_pstate && $driver != amd-pstate-epp ]]; then
      slow+=" $cpu"
    else
      dynamic+=" $cpu"
    fi
    if read_value "/sys/devices/system/cpu/cpu$cpu/cpufreq/scaling_available_governors" &&
      [[ " $value " != *" performance "* ]]; then continue; fi
    fix safe governor "/sys/devices/system/cpu/cpu$cpu/cpufreq/scaling_governor" performance
  done
  if [ -z "$seen" ]; then
    finding unknown governor "no cpufreq here" performance \
      "the host or the firmware controls the frequency"
  elif [ -n "$slow" ]; then
    finding bad governor "powersave on CPU $(collapse $slow)" performance \
      "the frequency stays at its lowest"
  elif [ -n "$dynamic" ]; then
    finding warn governor "not performance on CPU $(collapse $dynamic)" performance \
      "requests after an idle period run at a low frequency"
  else
    finding ok governor performance performance "the frequency does not follow the load"
  fi
}

check_idle() {
  local driver=none cpu state latency name deepest="" deepest_us=0 cpus="" seen=no
  if read_value /sys/devices/system/cpu/cpuidle/current_driver; then driver=$value; fi
  for cpu in $watched; do
    for state in "$root/sys/devices/system/cpu/cpu$cpu/cpuidle"/state*; do
      state=${state#"$root"}
      read_value "$state/latency" || continue
      seen=yes latency=$value
      [ "$latency" -gt "$idle_exit_us_max" ] || continue
      if read_value "$state/disable" && [ "$value" != 0 ]; then continue; fi
      cpus+=" $cpu"
      if [ "$latency" -gt "$deepest_us" ]; then
        read_value "$state/name" || value=${state##*/}
        deepest=$value deepest_us=$latency
      fi
      fix idle c-states "$state/disable" 1
    done
  done
  if [ "$seen" = no ]; then
    finding unknown c-states "driver $driver, no states shown" \
      "none that takes over $idle_exit_us_max us to exit" \
      "the processor or the host controls C-states"
  elif [ -n "$cpus" ]; then
    finding warn c-states "driver $driver, down to $deepest ($deepest_us us to exit) on CPU $(collapse $cpus)" \
      "none over $idle_exit_us_max us on $where" \
      "exit latency delays requests, unless /dev/cpu_dma_latency limits it"
  else
    finding ok c-states "driver $driver, none over $idle_exit_us_max us on $where" \
      "none over $idle_exit_us_max us" "a core wakes at once"
  fi
}

check_isolation() {
  local full="" inside outside
  outside=$(without "$pinned" "$isolated")
  inside=$(both "$engine" "$isolated")
  if [ -z "$isolated" ]; then
    finding note isolation "no CPU is isolated" "isolcpus= with $where" \
      "any other process may run there; see tuning/README.md"
  elif [ -z "$pins" ]; then
    finding unknown isolation "isolated: CPU $(collapse $isolated)" "the shards' CPUs" \
      "the shards' CPUs are unknown"
  elif [ -n "$(without "$isolated" "$pinned $engine")" ]; then
    finding warn isolation "isolated and not used: CPU $(collapse $(without "$isolated" "$pinned $engine"))" \
      "isolated CPUs are those of the shards" "these CPUs stay idle"
  elif [ "$(wc -w <<<"$inside")" -gt 1 ]; then
    finding warn isolation "the engine's CPUs are isolated: $(collapse $inside)" \
      "engine and PostgreSQL outside" \
      "isolated CPUs are not load-balanced, so PostgreSQL would use only one"
  elif [ -n "$outside" ]; then
    finding note isolation "not isolated: CPU $(collapse $outside)" "$where isolated" \
      "any other process may run there"
  else
    finding ok isolation "CPU $(collapse $isolated)" "$where" "no other process runs there"
  fi
  if read_value /sys/devices/system/cpu/nohz_full && expand "$value"; then full=$(both "$watched" "$expanded"); fi
  if [ -n "$full" ]; then
    finding note nohz_full "CPU $(collapse $full)" "no shard's CPU" \
      "it slows system calls, and a shard makes one per loop iteration"
  fi
}

check_quota() {
  local path throttled=0 quota="" file=/proc/self/cgroup line lines
  [ -z "$pid" ] || file=/proc/$pid/cgroup
  if ! lines=$(cat "$root$file" 2>/dev/null); then
    finding unknown quota "no $file" "no quota" "throttling stops all threads"
    return
  fi
  while IFS= read -r line; do
    path=${line#*:*:}
    case $line in
      0::*) path=/sys/fs/cgroup$path ;;
      *:cpu:* | *:cpu,*:* | *:*,cpu:*) path=/sys/fs/cgroup/cpu$path ;;
      *) continue ;;
    esac
    path=${path%/}
    while [[ $path == /sys/fs/cgroup* ]]; do
      if read_value "$path/cpu.max" && [[ $value != max* ]]; then quota=$value; fi
      if read_value "$path/cpu.cfs_quota_us" && [ "$value" != -1 ]; then quota="$value us a period"; fi
      if [ -n "$quota" ] && [ -r "$root$path/cpu.stat" ]; then
        throttled=$(sed -n 's/^nr_throttled //p' "$root$path/cpu.stat" 2>/dev/null) || throttled=0
        break 2
      fi
      path=${path%/*}
    done
  done <<<"$lines"
  if [ -z "$quota" ]; then
    finding ok quota "none" "none" "all threads may run whenever there is work"
  elif [ "${throttled:-0}" -gt 0 ]; then
    finding bad quota "$quota, throttled in $throttled periods" "none, or dedicated CPUs" \
      "all threads stop until the next period"
  else
    finding warn quota "$quota, not throttled yet" "none, or QUEEN_SHARDS that fits it" \
      "throttling stops all threads until the next period"
  fi
}

check_clock() {
  local source others=""
  if ! read_value /sys/devices/system/clocksource/clocksource0/current_clocksource; then
    finding unknown clocksource "not available" tsc "the clock is read many times for each request"
    return
  fi
  source=$value
  if read_value /sys/devices/system/clocksource/clocksource0/available_clocksource; then others=$value; fi
  case $source in
    tsc | arch_sys_counter | kvm-clock | hyperv_clocksource_tsc_page)
      finding ok clocksource "$source" "$source" "it is read without entering the kernel"
      ;;
    hpet | acpi_pm | jiffies | refined-jiffies)
      finding bad clocksource "$source (available: $others)" \
        "tsc; see dmesg for why it is not in use" \
        "each reading enters the kernel, and reads a slow device or a coarse clock"
      ;;
    *)
      finding note clocksource "$source (available: $others)" "tsc if available" \
        "it may be read by entering the kernel"
      ;;
  esac
}

check_mitigations() {
  local file active=0 open=0
  for file in "$root"/sys/devices/system/cpu/vulnerabilities/*; do
    read_value "${file#"$root"}" || continue
    case $value in
      Mitigation:*) active=$((active + 1)) ;;
      Vulnerable*) open=$((open + 1)) ;;
    esac
  done
  finding note mitigations "$active active, $open unmitigated" "no change" \
    "some mitigations slow system calls, but they protect the host"
}

# --- interrupts and packets ----------------------------------------------------------------------

# The sysfs directories of network interfaces that have a device.
cards() {
  local card
  for card in "$root"/sys/class/net/*; do
    if [ -e "$card/device" ]; then printf '%s\n' "$card"; fi
  done
}

check_interrupts() {
  local card dir irq hits="" hit_cpus="" total=0 where_to
  where_to=$(collapse $free)
  for card in $(cards); do
    # A virtio NIC's interrupts belong to its parent PCI device.
    for dir in "$card/device/msi_irqs" "$card/device/../msi_irqs"; do
      [ -d "$dir" ] || continue
      for irq in "$dir"/*; do
        irq=${irq##*/}
        if ! read_value "/proc/irq/$irq/effective_affinity_list"; then
          read_value "/proc/irq/$irq/smp_affinity_list" || continue
        fi
        expand "$value" || continue
        total=$((total + 1))
        [ -n "$(both "$expanded" "$pinned")" ] || continue
        hits+=" $irq" hit_cpus+=" $(both "$expanded" "$pinned")"
        [ -z "$where_to" ] || fix interrupts irq "/proc/irq/$irq/smp_affinity_list" "$where_to"
      done
      break
    done
  done
  if [ "$total" -eq 0 ]; then
    finding unknown irq "no network card whose interrupts are shown" "off the shards' CPUs" \
      "interrupts preempt shards"
  elif [ -z "$pinned" ]; then
    finding unknown irq "$total NIC interrupts" "off the shards' CPUs" \
      "the shards' CPUs are unknown"
  elif [ -n "$hits" ]; then
    finding warn irq "on shards' CPU $(collapse $hit_cpus): irq $(collapse $hits) of network cards" \
      "on CPU ${where_to:-(none is free)}" "interrupts preempt shards"
  else
    finding ok irq "$total NIC interrupts, none on a shard's CPU" "off the shards' CPUs" \
      "NIC interrupts do not preempt shards"
  fi
}

check_irqbalance() {
  local open banned
  open=$(without "$pinned" "$isolated")
  banned=$(grep -hE '^[^#]*IRQBALANCE_BANNED_CPU' "$root/etc/default/irqbalance" \
    "$root/etc/sysconfig/irqbalance" 2>/dev/null | head -n 1) || banned=""
  if [ -z "$irqbalance" ]; then
    finding ok irqbalance "not running" "off, or kept from the shards' CPUs" \
      "interrupts stay where they are put"
  elif [ -n "$banned" ]; then
    finding note irqbalance "runs with $banned" "that names the shards' CPUs" \
      "it moves interrupts to any other CPU"
  elif [ -n "$pinned" ] && [ -z "$open" ]; then
    finding ok irqbalance "runs; the shards' CPUs are isolated" "off, or kept from the shards' CPUs" \
      "it leaves isolated CPUs alone"
  else
    finding warn irqbalance "runs and may use all CPUs" \
      "off, or IRQBALANCE_BANNED_CPULIST with the shards' CPUs in its settings" \
      "it moves interrupts onto the shards' CPUs"
  fi
}

check_steering() {
  local card queue mask steered="" single="" on_shards="" queues flows=0 value_new
  if read_value /proc/sys/net/core/rps_sock_flow_entries; then flows=$value; fi
  for card in $(cards); do
    queues=0
    for queue in "$card"/queues/rx-*; do
      read_value "${queue#"$root"}/rps_cpus" || continue
      queues=$((queues + 1)) mask=$(cpus_of_mask "$value")
      [ -n "$mask" ] || continue
      steered+=" ${card##*/}"
      [ -n "$(both "$mask" "$pinned")" ] || continue
      on_shards+=" $(both "$mask" "$pinned")"
      value_new=0
      [ -z "$free" ] || value_new=$(mask_of_cpus "$free")
      fix interrupts rps "${queue#"$root"}/rps_cpus" "$value_new"
    done
    if [ "$queues" -eq 1 ]; then single+=" ${card##*/}"; fi
  done
  if [ -n "$on_shards" ]; then
    finding warn rps "packets are steered to shards' CPU $(collapse $on_shards)" \
      "to CPU $(collapse $free)" "packet processing preempts shards"
  elif [ -z "$steered" ] && [ -n "$single" ]; then
    finding note rps "off; one receive queue:$single" \
      "off, unless the CPU of its interrupt is busy: then on, over other CPUs without shards" \
      "all packets pass through that one CPU"
  else
    finding ok rps "${steered:+on for}${steered:-off}" "off the shards' CPUs" \
      "cards with several queues spread packets by themselves"
  fi
  if [ -n "$steered" ] || [ "$flows" -eq 0 ]; then
    finding ok rfs "$flows flows" "0, or more than 0 together with RPS" "it refines RPS"
  else
    finding note rfs "$flows flows, RPS is off" "0" "it has no effect without RPS"
  fi
}

# --- memory --------------------------------------------------------------------------------------

check_huge_pages() {
  local dir=/sys/kernel/mm/transparent_hugepage
  if ! chosen $dir/enabled; then
    finding ok thp "not supported" "madvise or never" "no compaction for huge pages"
    return
  fi
  if [ "$value" = always ]; then
    finding warn thp always "madvise or never" \
      "page faults zero 2 MiB instead of 4 KiB, and compaction causes stalls"
    fix safe thp $dir/enabled madvise
  else
    finding ok thp "$value" "madvise or never" "huge pages are used only on request"
  fi
  chosen $dir/defrag || return 0
  if [ "$value" = always ]; then
    finding warn thp-defrag always "madvise, defer or never" \
      "page faults wait for compaction"
    fix safe thp-defrag $dir/defrag madvise
  else
    finding ok thp-defrag "$value" "not always" "page faults do not wait for compaction"
  fi
}

check_swap() {
  local devices swapped=0 swappiness
  if [ ! -r "$root/proc/swaps" ]; then
    finding unknown swap "no /proc/swaps" "off" "swapping stalls shards"
    return
  fi
  devices=$(awk 'NR > 1' "$root/proc/swaps" | wc -l)
  if [ -n "$pid" ]; then
    # The process may exit at any time.
    swapped=$(awk '/^VmSwap:/ { kb = $2 } END { print kb + 0 }' "$root/proc/$pid/status" 2>/dev/null) ||
      swapped=0
  fi
  read_value /proc/sys/vm/swappiness || value=0
  swappiness=$value
  if [ "$swapped" -gt 0 ]; then
    finding bad swap "$swapped KiB of broker $pid are swapped out" "0, by MemorySwapMax=0 or swapoff" \
      "accessing them stalls the whole shard"
  elif [ "$devices" -eq 0 ]; then
    finding ok swap off off "queues stay in RAM"
  elif [ "$swappiness" -gt 1 ]; then
    finding warn swap "on, swappiness $swappiness" "off, or swappiness 1 and MemorySwapMax=0 of the unit" \
      "idle queues may be swapped out and stall their shard"
  else
    finding note swap "on, swappiness $swappiness" "off, or MemorySwapMax=0 of the unit" \
      "under pressure queues may still be swapped out"
  fi
  if [ "$devices" -gt 0 ] && [ "$swappiness" -gt 1 ]; then
    fix safe swappiness /proc/sys/vm/swappiness 1
  fi
}

# Whether all shards are known to be on one socket.
is_one_socket() {
  local cpu first=""
  for cpu in $pinned; do
    read_value "/sys/devices/system/cpu/cpu$cpu/topology/physical_package_id" || return 1
    [ "$value" -ge 0 ] && [ "$value" = "${first:=$value}" ] || return 1
  done
}

check_numa() {
  local dir nodes=0 used=0 balancing=0 card far=""
  for dir in "$root"/sys/devices/system/node/node[0-9]*; do
    read_value "${dir#"$root"}/cpulist" && expand "$value" || continue
    nodes=$((nodes + 1))
    if [ -n "$(both "$pinned" "$expanded")" ]; then used=$((used + 1)); fi
    for card in $(cards); do
      if read_value "${card#"$root"}/device/numa_node" && [ "$value" = "${dir##*node}" ] &&
        [ -n "$pinned" ] && [ -z "$(both "$pinned" "$expanded")" ]; then far+=" ${card##*/}"; fi
    done
  done
  if read_value /proc/sys/kernel/numa_balancing; then balancing=$value; fi
  if [ "$nodes" -le 1 ]; then
    finding ok numa "$nodes nodes shown" "one, or all shards on one" "memory access is uniform"
    return
  fi
  if [ "$balancing" != 0 ]; then
    finding warn numa-balancing "$balancing" 0 \
      "hinting page faults interrupt shards"
    fix safe numa-balancing /proc/sys/kernel/numa_balancing 0
  else
    finding ok numa-balancing 0 0 "no hinting page faults"
  fi
  if [ -z "$pinned" ]; then
    finding unknown numa "$nodes nodes" "all shards on one" "the shards' CPUs are unknown"
  elif [ "$used" -gt 1 ] && [ -z "$far" ] && is_one_socket; then
    finding note numa "shards on $used of $nodes nodes, in one socket" "on one socket" \
      "the nodes of a socket are close to each other"
  elif [ "$used" -gt 1 ]; then
    finding warn numa "shards on $used of $nodes nodes" "on one, that of the network card" \
      "cross-shard traffic crosses NUMA nodes"
  elif [ -n "$far" ]; then
    finding warn numa "the shards are on another node than:$far" "on one node" \
      "each packet crosses between the nodes"
  else
    finding ok numa "shards on one of $nodes nodes" "on one" "their memory is local"
  fi
}

# --- limits --------------------------------------------------------------------------------------

check_backlogs() {
  local cookies=1
  if ! read_value /proc/sys/net/core/somaxconn; then
    finding unknown somaxconn "not available" "at least $backlog" "it caps the broker's backlog"
  elif [ "$value" -lt "$backlog" ]; then
    finding "$([ "$value" -le 128 ] && printf bad || printf warn)" somaxconn "$value" \
      "at least $backlog" "connection bursts overflow the backlog and wait for a retransmit"
    fix safe somaxconn /proc/sys/net/core/somaxconn "$backlog"
  else
    finding ok somaxconn "$value" "at least $backlog" "the broker's backlog is not capped"
  fi
  if read_value /proc/sys/net/ipv4/tcp_syncookies; then cookies=$value; fi
  if ! read_value /proc/sys/net/ipv4/tcp_max_syn_backlog; then
    finding unknown syn-backlog "not available" "at least $backlog" "it bounds half-open connections"
  elif [ "$value" -ge "$backlog" ]; then
    finding ok syn-backlog "$value" "at least $backlog" "the backlog fits"
  else
    if [ "$cookies" = 0 ]; then
      finding warn syn-backlog "$value, without syncookies" "at least $backlog" \
        "half-open connections beyond are dropped; the client tries again after a second"
    else
      finding note syn-backlog "$value" "at least $backlog" \
        "it applies only if tcp_syncookies is 0; here it is $cookies"
    fi
    fix safe syn-backlog /proc/sys/net/ipv4/tcp_max_syn_backlog "$backlog"
  fi
}

# limit NAME OPTION: the hard limit of the broker, else of this shell, as a number or unlimited.
limit() {
  local line=""
  if [ -n "$pid" ] && [ -r "$root/proc/$pid/limits" ]; then
    line=$(grep -m 1 "^$1 " "$root/proc/$pid/limits" 2>/dev/null) || line=""
    # Name, soft, hard, unit.
    read -r _ hard_limit _ <<<"${line#"$1"}"
    owner="broker $pid"
  else
    hard_limit=$(ulimit -H "$2") owner="this shell"
    if [ "$2" = -l ] && [ "$hard_limit" != unlimited ]; then hard_limit=$((hard_limit * 1024)); fi
  fi
}

check_limits() {
  local needed=$((max_connections + reserved_files)) locked
  limit "Max open files" -n
  if [ -z "$hard_limit" ]; then
    finding unknown files "the limit is not available" "at least $needed" "each connection is a file"
  elif [ "$hard_limit" = unlimited ] || [ "$hard_limit" -ge "$needed" ]; then
    finding ok files "$hard_limit ($owner)" "at least $needed" "allows $max_connections connections"
  else
    finding "$([ "$hard_limit" -le 1024 ] && printf bad || printf warn)" files "$hard_limit ($owner)" \
      "at least $needed, by LimitNOFILE or limits.conf" "the broker accepts fewer connections"
  fi
  if read_value /proc/sys/fs/nr_open && [ "$value" -lt "$needed" ]; then
    finding warn nr_open "$value" "at least $needed" "it caps every open file limit"
    fix safe nr_open /proc/sys/fs/nr_open "$needed"
  fi
  locked=$(((shards > 0 ? shards : 1) * memlock_shard_kb * 1024))
  limit "Max locked memory" -l
  if [ -z "$hard_limit" ]; then
    finding unknown memlock "the limit is not available" "at least $locked" "io_uring may lock memory"
  elif [ "$hard_limit" = unlimited ] || [ "$hard_limit" -ge "$locked" ]; then
    finding ok memlock "$hard_limit bytes ($owner)" "at least $locked" "io_uring may lock what it needs"
  else
    finding note memlock "$hard_limit bytes ($owner)" "at least $locked, by LimitMEMLOCK" \
      "buffers that io_uring locks count against it"
  fi
}

check_io_uring() {
  local release="" major minor
  if read_value /proc/sys/kernel/osrelease; then release=$value; fi
  IFS=.- read -r major minor _ <<<"$release"
  if [[ ! $major =~ ^[0-9]+$ || ! $minor =~ ^[0-9]+$ ]]; then
    finding unknown io_uring "the kernel's release is not available" "Linux 6.1 or newer" \
      "on older kernels the broker falls back to epoll"
  elif [ $((major * 1000 + minor)) -lt 6001 ]; then
    finding note io_uring "Linux $release" "6.1 or newer" \
      "on older kernels the broker falls back to epoll"
  elif ! read_value /proc/sys/kernel/io_uring_disabled; then
    finding ok io_uring "Linux $release, no io_uring_disabled" "Linux 6.1 or newer" \
      "that setting needs Linux 6.6; a container may still block it"
  elif [ "$value" = 0 ]; then
    finding ok io_uring "Linux $release, io_uring_disabled 0" 0 \
      "any process may use it; a container may still block it"
  else
    finding note io_uring "io_uring_disabled $value" "0, or 1 and the broker in io_uring_group" \
      "without io_uring the broker falls back to epoll"
    fix io-uring io_uring /proc/sys/kernel/io_uring_disabled 0
  fi
}

check_machine
check_pins
check_governor
check_idle
check_isolation
check_quota
check_clock
check_mitigations
check_interrupts
check_irqbalance
check_steering
check_huge_pages
check_swap
check_numa
check_backlogs
check_limits
check_io_uring

if [ "$fixes" = no ]; then
  printf '%d bad, %d warn, %d note, %d ok, %d unknown\n' "${count[bad]}" "${count[warn]}" \
    "${count[note]}" "${count[ok]}" "${count["unknown"]}"
fi
[ "${count[bad]}" -eq 0 ]
