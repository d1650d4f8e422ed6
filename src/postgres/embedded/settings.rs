//! The broker's settings for the server.
//!
//! Tuning is appended to `postgresql.conf` when a cluster is created. Memory and WAL sizes are
//! written to a file of their own at every start, and when the free disk space changes.
//! `postgresql.conf` includes that file first, so that its other lines and `ALTER SYSTEM` take
//! precedence.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::Path;

use super::data_dir::{DataDir, cluster_version, open_nofollow};
use super::error::EmbeddedError;
use super::wal_size::WalSize;

const MEMORY_FILE: &str = "queen-memory.conf";

const TUNING: &str = "
#------------------------------------------------------------------------------
# QUEEN: tuning for durable queues. The broker never overwrites your changes.
#------------------------------------------------------------------------------

# Once the buffers are full, pushes must evict dirty pages. With 5 million stored messages, large
# pushes ran at 60% of their initial rate with the default background writer, and 87% with this one.
bgwriter_delay = 10ms
bgwriter_lru_maxpages = 1000
bgwriter_lru_multiplier = 4
";

/// Not part of [`TUNING`], so that existing clusters get it too. PostgreSQL 12 rejects it.
const HIDE_PARAMETERS: &str = "# Keeps payloads and KV values out of logged statements.
log_parameter_max_length = 0
";

/// The end of [`TUNING`] up to 0.4.0, which would override the size that follows from the volume.
const FIXED_WAL_SIZE: &str = "crash recovery time.\nmax_wal_size = 4GB\n";
/// Likewise for the lines of `initdb`.
const INITDB_WAL_SIZES: &str = "\nmax_wal_size = 1GB\nmin_wal_size = 80MB\n";

/// A push reads only the tail of its partition, and larger values did not improve throughput.
const BUFFERS_MAX_MB: u64 = 512;

pub(super) fn append(dir: &DataDir, cluster: &Path) -> Result<(), EmbeddedError> {
    let path = cluster.join("postgresql.conf");
    let written = open_nofollow(OpenOptions::new().append(true), &path).and_then(|mut file| {
        file.write_all(TUNING.as_bytes())?;
        file.sync_all()
    });
    written.map_err(|err| dir.io_error("writing", &path, err))
}

/// The default of `shared_buffers`, if the broker and the server together have `total_bytes`.
pub fn shared_buffers_mb(total_bytes: Option<u64>) -> u64 {
    let share_mb = total_bytes.map_or(u64::MAX, |bytes| (bytes >> 20) / 16);
    share_mb.min(host_buffers_mb())
}

fn host_buffers_mb() -> u64 {
    let system = rustix::system::sysinfo();
    // `totalram` is a C long, whose width depends on the platform.
    let memory_bytes = (system.totalram as u64).saturating_mul(u64::from(system.mem_unit));
    ((memory_bytes >> 20) / 8).clamp(128, BUFFERS_MAX_MB)
}

/// Brings the memory and WAL sizes up to date. Writes nothing if they already are.
pub(super) fn write_sizes(
    dir: &DataDir,
    total_bytes: Option<u64>,
    wal_size: Option<WalSize>,
) -> io::Result<()> {
    let path = dir.cluster().join(MEMORY_FILE);
    let mut settings =
        render_memory(total_bytes) + &wal_size.map(WalSize::render).unwrap_or_default();
    let version = cluster_version(dir.path()).ok().flatten().and_then(|it| it.parse::<u32>().ok());
    if version.is_some_and(|version| version >= 13) {
        settings.push_str(HIDE_PARAMETERS);
    }
    if read(&path).ok().as_ref() != Some(&settings) {
        replace(dir, &path, &settings)?;
    }
    Ok(())
}

/// Makes `postgresql.conf` use the values of [`write_sizes`].
pub(super) fn include_sizes(dir: &DataDir) -> io::Result<()> {
    let path = dir.cluster().join("postgresql.conf");
    let before = read(&path)?;
    let text =
        before.replace(FIXED_WAL_SIZE, "crash recovery time.\n").replace(INITDB_WAL_SIZES, "\n");
    let text = with_include(&text).unwrap_or(text);
    if text == before { Ok(()) } else { replace(dir, &path, &text) }
}

fn render_memory(total_bytes: Option<u64>) -> String {
    let buffers_mb = shared_buffers_mb(total_bytes);
    let work_mb = total_bytes.map_or(64, |bytes| ((bytes >> 20) / 128).clamp(1, 64));
    format!(
        "# Rewritten at every start. Override these in postgresql.conf or with ALTER SYSTEM.
shared_buffers = {buffers_mb}MB
maintenance_work_mem = {work_mb}MB
# The work_mem of the broker's listings and statistics.
queen.query_work_mem = {work_mb}MB
"
    )
}

/// Makes `postgresql.conf` include [`MEMORY_FILE`], or returns `None` if it already does.
///
/// Comments out the `shared_buffers` of `initdb`, unless it was edited.
fn with_include(conf: &str) -> Option<String> {
    if conf.contains(MEMORY_FILE) {
        return None;
    }
    let mut text = format!(
        "# QUEEN: defaults from QUEEN_MEMORY_BYTES. The lines below override them.\n\
         include_if_exists = '{MEMORY_FILE}'\n\n"
    );
    for line in conf.split_inclusive('\n') {
        if line.starts_with("shared_buffers = 128MB\t") {
            text.push('#');
        }
        text.push_str(line);
    }
    Some(text)
}

fn read(path: &Path) -> io::Result<String> {
    io::read_to_string(open_nofollow(OpenOptions::new().read(true), path)?)
}

/// Replaces a file atomically.
fn replace(dir: &DataDir, path: &Path, text: &str) -> io::Result<()> {
    let staging = path.with_extension("queen-new");
    // A crash may have left it behind.
    let _ = fs::remove_file(&staging);
    let mut file = open_nofollow(OpenOptions::new().write(true).create_new(true), &staging)?;
    dir.account.chown_file(&file)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&staging, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generated_buffer_sizes_are_commented_out() {
        for (before, line, is_kept) in [
            ("", "shared_buffers = 128MB\t\t\t# min 128kB\n", false),
            ("", "shared_buffers = 1GB\t\t\t# min 128kB\n", true),
            ("max_wal_size = 4GB\n", "shared_buffers = 512MB\n", true),
        ] {
            let text = with_include(&format!("{before}{line}")).unwrap();
            assert_eq!(text.ends_with(&format!("\n{line}")), is_kept, "{text}");
            assert_eq!(with_include(&text), None);
        }
    }
}
