//! Embedded PostgreSQL on a full disk, using a small tmpfs.

use std::assert_matches;
use std::fs;
use std::path::PathBuf;

use crate::support::data_dir::{DataDir, STOP_TIMEOUT, connect, rows, start, try_start, write_row};
use queen_postgres::{EmbeddedError, Started, Stopped};

#[test]
#[ignore = "needs mount"]
fn reports_full_disk_and_recovers() {
    let mut data_dir = DataDir::empty();
    data_dir.mount("24m");
    let mut cluster = data_dir.open();
    let err = try_start(&mut cluster).expect_err("disk should be full");
    assert_matches!(err, EmbeddedError::DiskFull { .. });
    assert!(err.to_string().contains("free some space"), "{err}");
    assert_eq!(data_dir.unfinished(), Vec::<PathBuf>::new());

    data_dir.resize("120m");
    assert_eq!(start(&mut cluster), Started::Created);
    let wal = connect(&cluster.address().unwrap()).query_one("SHOW max_wal_size", &[]).unwrap();
    assert_eq!(wal.get::<_, &str>(0), "32MB");
    write_row(&cluster);
    // Stop cleanly so that the next start has to create files.
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
    let filler = data_dir.fill();
    let err = try_start(&mut cluster).expect_err("disk should be full");
    assert_matches!(err, EmbeddedError::DiskFull { .. });

    fs::remove_file(&filler).expect("remove filler file");
    assert_eq!(start(&mut cluster), Started::Started);
    assert_eq!(rows(&cluster), 1);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
}
