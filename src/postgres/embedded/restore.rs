//! Marks a cluster that `queen restore` has created and not yet filled, so that no broker mistakes
//! it for the database, even if the restore is killed.
//!
//! The mark is a file inside the cluster, so it never applies to another cluster that the operator
//! puts in its place.

use std::fs::{self, File};
use std::path::Path;

use super::data_dir::{CLUSTER_NAME, DataDir};
use super::error::EmbeddedError;

const MARK_NAME: &str = "queen-restore-unfinished";

pub(super) fn is_unfinished(data_dir: &Path) -> bool {
    data_dir.join(CLUSTER_NAME).join(MARK_NAME).exists()
}

/// Marks a new cluster, before it is renamed from `staging`.
pub(super) fn begin(dir: &DataDir, staging: &Path) -> Result<(), EmbeddedError> {
    let path = staging.join(MARK_NAME);
    let marked = dir.write_file(&path, "").and_then(|()| File::open(staging)?.sync_all());
    marked.map_err(|err| dir.io_error("writing", &path, err))
}

pub(super) fn finish(dir: &DataDir) -> Result<(), EmbeddedError> {
    let path = dir.cluster().join(MARK_NAME);
    let removed = fs::remove_file(&path).and_then(|()| File::open(dir.cluster())?.sync_all());
    removed.map_err(|err| dir.io_error("removing", &path, err))
}
