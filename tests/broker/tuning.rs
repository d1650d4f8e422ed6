//! Tests the scripts and configuration files in `tuning/`, on this host and on a fake one.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use queen_types::limits::{DRAIN_IDLE_MS, LISTEN_BACKLOG, SHARDS_MAX, SHUTDOWN_MS_MAX};

const LEVELS: [&str; 5] = ["ok", "note", "warn", "bad", "unknown"];

fn project_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn text(name: &str) -> String {
    fs::read_to_string(project_root().join("tuning").join(name)).expect("a file of tuning/")
}

/// Runs a tuning script without the caller's broker settings.
fn run(script: &str, arguments: &[&str]) -> Output {
    Command::new("bash")
        .arg(project_root().join("tuning").join(script))
        .args(arguments)
        .env_remove("QUEEN_PIN")
        .env_remove("QUEEN_SHARDS")
        .env_remove("QUEEN_MAX_CONNECTIONS")
        .output()
        .expect("bash is installed")
}

/// Returns stdout after asserting the exit status and an empty stderr.
#[track_caller]
fn stdout_of(output: &Output, status: i32) -> String {
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "", "{stdout}");
    assert_eq!(output.status.code(), Some(status), "{stdout}");
    stdout
}

#[test]
fn every_setting_has_a_comment() {
    let mut violations = Vec::new();
    for name in ["queen.service", "sysctl.conf", "limits.conf", "postgresql.conf"] {
        let mut before = "";
        let text = text(name);
        for (number, line) in text.lines().enumerate() {
            let is_setting = !line.is_empty() && !line.starts_with(['#', '[']);
            if is_setting && !before.starts_with("# ") {
                violations.push(format!("tuning/{name}:{}: {line}", number + 1));
            }
            before = line;
        }
    }
    assert!(violations.is_empty(), "a line without a reason above it: {violations:#?}");
}

#[test]
fn scripts_can_be_parsed() {
    for script in ["check.sh", "apply.sh"] {
        let path = project_root().join("tuning").join(script);
        let output = Command::new("bash").arg("-n").arg(&path).output();
        stdout_of(&output.expect("bash is installed"), 0);
        let mode = fs::metadata(&path).expect("a script").permissions().mode();
        assert_eq!(mode & 0o111, 0o111, "{script} can be run");
    }
}

/// The value after `NAME=` or `NAME = `.
fn value(text: &str, name: &str) -> String {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let line = line.unwrap_or_else(|| panic!("no {name}"));
    line.trim_start_matches([' ', '=']).to_owned()
}

fn number(text: &str, name: &str) -> u64 {
    value(text, name).parse().expect("a number")
}

/// The number that follows the first `prefix` in a file of the project.
fn number_after(path: &str, prefix: &str) -> u64 {
    let text = fs::read_to_string(project_root().join(path)).unwrap().replace("_000", "000");
    let (_, rest) = text.split_once(prefix).unwrap_or_else(|| panic!("no {prefix} in {path}"));
    rest.split(|it: char| !it.is_ascii_digit()).next().unwrap().parse().unwrap()
}

#[test]
fn default_stop_timeouts_cover_the_default_stream_timeout() {
    let stream_ms = number_after("src/messaging/api/request.rs", "STREAM_TIMEOUT_MS: u64 = ");
    let drain_ms = number_after("docs/reference/configuration.md", "`QUEEN_DRAIN_TIMEOUT_MS` | `");
    // A stopping broker starts streams until the first tick of a session after this time.
    assert!(drain_ms >= stream_ms + DRAIN_IDLE_MS + 1_000);
    let [stream_s, drain_s] = [stream_ms / 1_000, drain_ms / 1_000];
    let exit_s = drain_s + SHUTDOWN_MS_MAX / 1_000;
    let pre_stop_s = number_after("packaging/kubernetes/queen.yaml", "[sleep, \"");
    for (path, prefix, expected) in [
        ("clients/javascript/streams.js", "DEFAULT_TIMEOUT_MS = ", stream_ms),
        ("clients/python/queen_rpc/_streams.py", "STREAM_TIMEOUT_S = ", stream_s),
        ("clients/javascript/client.js", "CLOSE_TIMEOUT_MS = ", drain_ms),
        ("clients/python/queen_rpc/_members.py", "CLOSE_TIMEOUT_S = ", drain_s),
        ("clients/rust/src/service.rs", "CLOSE_TIMEOUT: Duration = Duration::from_secs(", drain_s),
        ("packaging/debian/queen.env", "QUEEN_DRAIN_TIMEOUT_MS=", drain_ms),
        ("tuning/queen.service", "TimeoutStopSec=", exit_s),
        ("packaging/Dockerfile", "--stop-timeout ", exit_s),
        ("packaging/compose/single.yaml", "stop_grace_period: ", exit_s),
        ("packaging/compose/cluster.yaml", "stop_grace_period: ", exit_s),
        ("packaging/kubernetes/queen.yaml", "GracePeriodSeconds: ", pre_stop_s + exit_s),
        ("docs/operations/deployment.md", "TimeoutStopSec=", exit_s),
    ] {
        assert_eq!(number_after(path, prefix), expected, "{path}");
    }
}

#[test]
fn limits_match_the_broker() {
    let unit = text("queen.service");
    assert!(number(&unit, "LimitNOFILE") > 65_536 + 128);
    assert_eq!(value(&unit, "KillMode"), "mixed");
    let backlog = u64::from(LISTEN_BACKLOG);
    assert_eq!(number(&text("sysctl.conf"), "net.core.somaxconn"), backlog);
    let check = text("check.sh");
    assert!(check.contains(&format!("backlog={LISTEN_BACKLOG} ")));
    let unit_data = value(&unit, "Environment=QUEEN_DATA_DIR");
    assert_eq!(unit_data, format!("/var/lib/{}", value(&unit, "StateDirectory=")));
}

#[test]
fn proxies_name_the_socket_of_the_service() {
    let unit = text("queen.service");
    let socket = value(&unit, "Environment=QUEEN_SOCKET");
    assert_eq!(socket, format!("/run/{}/queen.sock", value(&unit, "RuntimeDirectory=")));
    assert!(text("nginx.conf").contains(&format!("server unix:{socket} ")));
    assert!(text("haproxy.cfg").contains(&format!("server local unix@{socket}\n")));
}

/// A shell's affinity mask excludes isolated CPUs, which changes the layout.
#[test]
fn guides_print_the_layout_with_the_affinity_of_the_service() {
    let taskset = format!("taskset -c {} ", value(&text("queen.service"), "CPUAffinity"));
    for path in [
        "tuning/README.md",
        "tuning/check.sh",
        "bench/README.md",
        "docs/reference/configuration.md",
    ] {
        let page = fs::read_to_string(project_root().join(path)).expect("read page");
        for (start, _) in page.match_indices("queen cpus --all") {
            assert!(page[..start].ends_with(&taskset), "{path} omits `{taskset}`");
        }
    }
}

/// The CPUs of a list such as `0,2-5`.
fn cpus(list: &str) -> Vec<u32> {
    let number = |text: &str| text.parse::<u32>().expect("a CPU");
    let part = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        number(first)..=number(last)
    };
    list.split(',').flat_map(part).collect()
}

#[test]
fn the_core_maps_add_up() {
    let mut maps = 0;
    for row in text("README.md").lines() {
        let cells: Vec<&str> = row.trim_matches('|').split('|').map(str::trim).collect();
        let Ok(cores) = cells[0].parse::<u32>() else {
            continue;
        };
        maps += 1;
        let [.., shard_cpus, shards, pin] = cells.as_slice() else {
            panic!("{row}");
        };
        let (pin, shards) = (cpus(pin), shards.parse::<usize>().expect("shards"));
        assert!(shards <= usize::from(SHARDS_MAX), "{row}");
        assert_eq!(pin[..shards], cpus(shard_cpus), "{row}");
        assert_eq!(pin[shards..], cpus(cells[2]), "{row}");
        let all: BTreeSet<u32> =
            cells[1..cells.len() - 2].iter().flat_map(|cell| cpus(cell)).collect();
        assert!(all.into_iter().eq(0..cores), "a core is left out: {row}");
    }
    assert_eq!(maps, 8);
}

/// Level and name of each finding.
#[track_caller]
fn findings(report: &str) -> Vec<(String, String)> {
    let mut lines: Vec<&str> = report.lines().collect();
    let sum = lines.pop().expect("a sum at the end");
    let mut found = Vec::new();
    for line in lines {
        let (level, rest) = line.split_at_checked(12).expect("a level");
        assert!(LEVELS.contains(&level.trim_end()), "{line}");
        let (name, rest) = rest.split_once(": ").expect("a name");
        assert!(!name.contains(' '), "{line}");
        let parts: Vec<&str> = rest.split(" | ").collect();
        assert!(parts.len() == 3, "{line}");
        assert!(parts.iter().all(|part| !part.trim().is_empty()), "{line}");
        assert!(!line.contains('\u{1b}'), "no colours in a pipe: {line}");
        found.push((level.trim_end().to_owned(), name.to_owned()));
    }
    for part in sum.split(", ") {
        let (count, level) = part.split_once(' ').expect("a count of a level");
        let is = found.iter().filter(|(found, _)| found == level).count();
        assert_eq!(count, is.to_string(), "{sum}");
    }
    found
}

#[test]
fn report_has_the_documented_format() {
    let output = run("check.sh", &[]);
    let status = output.status.code().expect("a status");
    let found = findings(&stdout_of(&output, status));
    let is_bad = found.iter().any(|(level, _)| level == "bad");
    assert_eq!(status, i32::from(is_bad));
    let names: BTreeSet<&str> = found.iter().map(|(_, name)| name.as_str()).collect();
    for name in [
        "machine",
        "pins",
        "governor",
        "c-states",
        "isolation",
        "quota",
        "clocksource",
        "mitigations",
        "irq",
        "irqbalance",
        "rps",
        "rfs",
        "thp",
        "swap",
        "numa",
        "somaxconn",
        "syn-backlog",
        "files",
        "memlock",
        "io_uring",
    ] {
        assert!(names.contains(name), "{name} in {names:?}");
    }
}

#[test]
fn invalid_arguments_are_rejected() {
    for (script, arguments) in [
        ("check.sh", &["--pin", "1"][..]),
        ("check.sh", &["--pin", "1-x", "--shards", "1"]),
        ("check.sh", &["--pin", "1", "--shards", "2"]),
        ("check.sh", &["--nonsense"]),
        ("apply.sh", &["--nonsense"]),
        ("apply.sh", &["--dry-run", "--pin", "1"]),
    ] {
        let output = run(script, arguments);
        assert_eq!(output.status.code(), Some(2), "{script} {arguments:?}");
        assert!(!output.stderr.is_empty() && output.stdout.is_empty());
    }
}

/// A fake `/proc` and `/sys`, removed on drop.
struct FakeHost(PathBuf);

impl FakeHost {
    fn new(files: &[(&str, &str)]) -> FakeHost {
        let name = format!("queen-tuning-{}", uuid::Uuid::new_v4().simple());
        let host = FakeHost(std::env::temp_dir().join(name));
        fs::create_dir(&host.0).expect("a new directory");
        for (path, text) in files {
            let path = host.0.join(path);
            fs::create_dir_all(path.parent().expect("below the top")).expect("folders");
            fs::write(path, format!("{text}\n")).expect("a file");
        }
        host
    }

    fn path(&self) -> &str {
        self.0.to_str().expect("UTF-8")
    }

    fn files(&self) -> Vec<(PathBuf, String)> {
        let mut files = Vec::new();
        let mut dirs = vec![self.0.clone()];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(dir).expect("a directory") {
                let path = entry.expect("an entry").path();
                if path.is_dir() {
                    dirs.push(path);
                } else {
                    let text = fs::read_to_string(&path).expect("text");
                    files.push((path, text));
                }
            }
        }
        files.sort();
        files
    }
}

impl Drop for FakeHost {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

const CPUS: &str = "sys/devices/system/cpu";

/// A host with 34 CPUs on which every fixable setting is wrong.
fn misconfigured_host() -> FakeHost {
    let cpu = |rest: &str| format!("{CPUS}/{rest}");
    let limits =
        "Limit Soft Hard Units\nMax open files 1024 1024 files\nMax locked memory 8 8 bytes";
    let files = [
        (cpu("online"), "0-33"),
        (cpu("cpu33/cpufreq/scaling_governor"), "powersave"),
        (cpu("cpu33/cpufreq/scaling_driver"), "acpi-cpufreq"),
        (cpu("cpuidle/current_driver"), "intel_idle"),
        (cpu("cpu33/cpuidle/state1/latency"), "2"),
        (cpu("cpu33/cpuidle/state1/disable"), "0"),
        (cpu("cpu33/cpuidle/state2/latency"), "133"),
        (cpu("cpu33/cpuidle/state2/disable"), "0"),
        (cpu("cpu33/cpuidle/state2/name"), "C6"),
    ];
    let rest = [
        ("proc/7/comm", "queen"),
        ("proc/7/limits", limits),
        ("proc/7/status", "VmSwap:\t     12 kB"),
        ("proc/7/task/7/comm", "queen"),
        ("proc/7/task/8/comm", "shard-0"),
        ("proc/7/task/8/status", "Cpus_allowed_list:\t33"),
        ("proc/7/task/9/comm", "engine"),
        ("proc/7/task/9/status", "Cpus_allowed_list:\t0-3"),
        ("proc/9/comm", "irqbalance"),
        ("proc/irq/41/smp_affinity_list", "0-33"),
        ("sys/class/net/eth0/device/msi_irqs/41", "msix"),
        ("sys/class/net/eth0/queues/rx-0/rps_cpus", "3,ffffffff"),
        ("sys/class/net/lo/queues/rx-0/rps_cpus", "0"),
        ("sys/kernel/mm/transparent_hugepage/enabled", "[always] madvise never"),
        ("sys/kernel/mm/transparent_hugepage/defrag", "[always] defer madvise never"),
        ("sys/devices/system/node/node0/cpulist", "0-16"),
        ("sys/devices/system/node/node1/cpulist", "17-33"),
        ("sys/devices/system/clocksource/clocksource0/current_clocksource", "hpet"),
        ("proc/sys/kernel/numa_balancing", "1"),
        ("proc/sys/kernel/osrelease", "6.12.1-x"),
        ("proc/sys/kernel/io_uring_disabled", "2"),
        ("proc/sys/vm/swappiness", "60"),
        ("proc/swaps", "Filename Type Size Used Priority\n/dev/a partition 9 1 -2"),
        ("proc/sys/net/core/somaxconn", "128"),
        ("proc/sys/net/ipv4/tcp_syncookies", "0"),
        ("proc/sys/net/ipv4/tcp_max_syn_backlog", "256"),
    ];
    let mut all: Vec<(&str, &str)> = rest.to_vec();
    all.extend(files.iter().map(|(path, text)| (path.as_str(), *text)));
    FakeHost::new(&all)
}

#[test]
fn misconfiguration_is_reported() {
    let host = misconfigured_host();
    let output = run("check.sh", &["--root", host.path()]);
    let found = findings(&stdout_of(&output, 1));
    for (level, name) in [
        ("bad", "governor"),
        ("bad", "clocksource"),
        ("bad", "swap"),
        ("bad", "somaxconn"),
        ("bad", "files"),
        ("ok", "pins"),
        ("note", "isolation"),
        ("note", "io_uring"),
        ("note", "memlock"),
        ("warn", "c-states"),
        ("warn", "irq"),
        ("warn", "irqbalance"),
        ("warn", "rps"),
        ("warn", "thp"),
        ("warn", "thp-defrag"),
        ("warn", "numa-balancing"),
        ("warn", "syn-backlog"),
    ] {
        assert!(
            found.contains(&(level.to_owned(), name.to_owned())),
            "{level} {name} in {found:?}"
        );
    }
}

#[test]
fn client_process_is_not_taken_for_the_broker() {
    let client = [("proc/5/comm", "queen"), ("proc/5/task/5/comm", "queen")];
    let host = FakeHost::new(&client);
    let report = stdout_of(&run("check.sh", &["--root", host.path()]), 0);
    assert!(!report.contains("broker 5"), "{report}");

    let host = misconfigured_host();
    fs::create_dir_all(host.0.join("proc/5/task/5")).expect("create directory");
    for (path, text) in client {
        fs::write(host.0.join(path), text).expect("write file");
    }
    let report = stdout_of(&run("check.sh", &["--root", host.path()]), 1);
    assert!(report.contains("pins: broker 7"), "{report}");
    let arguments = ["--dry-run", "--interrupts", "--root", host.path()];
    let report = stdout_of(&run("apply.sh", &arguments), 0);
    assert!(report.contains("smp_affinity_list | 0-33 -> 0-32"), "{report}");
}

#[test]
fn numa_nodes_of_one_socket_are_accepted() {
    for (socket, level) in [("0", "note"), ("1", "warn")] {
        let host = FakeHost::new(&[
            ("sys/devices/system/node/node0/cpulist", "0"),
            ("sys/devices/system/node/node1/cpulist", "1"),
            ("sys/devices/system/cpu/cpu0/topology/physical_package_id", "0"),
            ("sys/devices/system/cpu/cpu1/topology/physical_package_id", socket),
        ]);
        let output = run("check.sh", &["--root", host.path(), "--pin", "0-1", "--shards", "2"]);
        let found = findings(&stdout_of(&output, 0));
        assert!(found.contains(&(level.to_owned(), "numa".to_owned())), "{found:?}");
    }
}

#[test]
fn missing_files_are_reported_as_unknown() {
    let host = FakeHost::new(&[]);
    let found = findings(&stdout_of(&run("check.sh", &["--root", host.path()]), 0));
    let of = |wanted: &str| found.iter().filter(|(level, _)| level == wanted).count();
    assert!(of("unknown") >= 8, "{found:?}");
    assert_eq!(of("bad"), 0);
}

const ALL: [&str; 3] = ["--idle", "--interrupts", "--io-uring"];

#[test]
fn a_dry_run_changes_nothing() {
    let host = misconfigured_host();
    let before = host.files();
    let mut arguments = vec!["--dry-run", "--root", host.path()];
    arguments.extend(ALL);
    let report = stdout_of(&run("apply.sh", &arguments), 0);
    assert_eq!(report.matches("would set ").count(), 11, "{report}");
    assert_eq!(host.files(), before);
    // A dry run needs no privileges.
    stdout_of(&run("apply.sh", &["--dry-run"]), 0);
}

#[test]
fn undo_script_restores_settings() {
    let host = misconfigured_host();
    let undo = host.0.with_extension("undo.sh");
    let undo_path = undo.to_str().expect("UTF-8");
    let before = host.files();
    let mut arguments = vec!["--root", host.path(), "--undo", undo_path];
    // Unlike sysfs, the fake files read back without brackets.
    let thp = host.0.join("sys/kernel/mm/transparent_hugepage");
    let report = stdout_of(&run("apply.sh", &arguments), 1);
    assert!(report.contains("left        c-states: "), "{report}");
    let read = |path: &Path| fs::read_to_string(path).expect("a file");
    let irq = host.0.join("proc/irq/41/smp_affinity_list");
    assert_eq!(read(&thp.join("enabled")), "madvise\n");
    assert_eq!(read(&irq), "0-33\n", "--interrupts was not given");
    fs::remove_file(&undo).expect("an undo script");

    arguments.extend(ALL);
    stdout_of(&run("apply.sh", &arguments), 1);
    assert_eq!(read(&irq), "0-32\n");
    let rps = host.0.join("sys/class/net/eth0/queues/rx-0/rps_cpus");
    assert_eq!(read(&rps), "00000001,ffffffff\n");
    let idle = host.0.join(CPUS).join("cpu33/cpuidle");
    assert_eq!(read(&idle.join("state2/disable")), "1\n");
    assert_eq!(read(&idle.join("state1/disable")), "0\n");

    let output = Command::new("bash").arg(&undo).output();
    stdout_of(&output.expect("bash is installed"), 0);
    fs::remove_file(&undo).expect("an undo script");
    for path in [irq, rps, idle.join("state2/disable")] {
        let old = before.iter().find(|(known, _)| *known == path);
        assert_eq!(old.expect("a file").1, read(&path));
    }
}

/// Runs `require_postgresql` on the host's `createcluster.conf`, and returns its stdout. In place of
/// the installation of the server, it prints the file's last line and runs `installation`.
fn install_postgresql(host: &FakeHost, is_installed: bool, installation: &str) -> String {
    let script = r#"source tuning/prerequisites.sh
createcluster_conf=$1/createcluster.conf is_installed=$2 installation=$3
as_root() { "$@"; }
postgresql_bin_dir() { "$is_installed"; }
apt_install() {
  if [ "$1" = postgresql ]; then tail -n 1 "$createcluster_conf" && sh -c "$installation"; fi
}
trap 'echo "exit trap"' EXIT
require_postgresql || echo failed
echo continued"#;
    // A shell cannot handle a signal that was ignored at startup, as SIGINT is in a background job.
    let mut command = Command::new("env");
    command.args(["--default-signal", "bash", "-c", script, "bash", host.path()]);
    command.arg(is_installed.to_string()).arg(installation).current_dir(project_root());
    // `kill 0` signals the process group, as a terminal does.
    let output = command.process_group(0).output().expect("bash is installed");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn postgresql_installation_restores_createcluster_conf() {
    for (installation, ending) in [
        ("true", "PostgreSQL\ncontinued\nexit trap\n"),
        ("false", "PostgreSQL\nfailed\ncontinued\nexit trap\n"),
        ("kill -INT 0", "PostgreSQL\nexit trap\n"),
        ("kill -TERM 0", "PostgreSQL\nexit trap\n"),
        ("kill -HUP 0", "PostgreSQL\nexit trap\n"),
    ] {
        let host = FakeHost::new(&[
            ("createcluster.conf", "ssl = on"),
            ("createcluster.conf.orig", "# An administrator's copy"),
        ]);
        let before = host.files();
        let stdout = install_postgresql(&host, false, installation);
        assert_eq!(host.files(), before, "{installation}");
        assert!(stdout.starts_with("create_main_cluster = false"), "{installation}: {stdout}");
        assert!(stdout.ends_with(ending), "{installation}: {stdout}");
    }
}

#[test]
fn next_run_restores_createcluster_conf_after_a_kill() {
    for original in ["ssl = on", "create_main_cluster = false"] {
        for is_installed in [false, true] {
            let host = FakeHost::new(&[("createcluster.conf", original)]);
            let before = host.files();
            install_postgresql(&host, false, "kill -KILL 0");
            assert_ne!(host.files(), before);
            install_postgresql(&host, is_installed, "true");
            assert_eq!(host.files(), before, "installed: {is_installed}");
        }
    }
}

/// Runs `require_node` with Node.js 18 on the path and a local mirror, and returns its stdout.
fn install_node(host: &FakeHost, after_packing: &str) -> String {
    let script = r#"export CARGO_TARGET_DIR=$1/target NODEJS_ORG_MIRROR=file://$1 PATH=$1/old:$PATH
source tuning/prerequisites.sh
cd "$1/latest-v26.x" && chmod +x ../old/* new/bin/*
for name in node-v26.1.0-linux-{x64,arm64}; do tar -czf "$name.tar.gz" --transform "s/^new/$name/" new; done
sha256sum node-*.tar.gz >SHASUMS256.txt
eval "$2"
require_node && node || echo failed
ls "$target_dir""#;
    let mut command = Command::new("bash");
    command.args(["-c", script, "bash", host.path(), after_packing]).current_dir(project_root());
    String::from_utf8_lossy_owned(command.output().expect("bash is installed").stdout)
}

#[test]
#[ignore = "needs curl"]
fn old_node_is_replaced_by_a_verified_download() {
    let host = FakeHost::new(&[
        ("old/node", "#!/bin/sh\necho 18"),
        ("old/npm", ""),
        ("latest-v26.x/new/bin/node", "#!/bin/sh\necho 26"),
    ]);
    assert_eq!(install_node(&host, "truncate --size +512 node-*.tar.gz"), "failed\n");
    assert_eq!(install_node(&host, ""), "26\nnode\n");
    // A later script finds it without `require_node`.
    assert_eq!(install_node(&host, "node; exit"), "26\n");
}
