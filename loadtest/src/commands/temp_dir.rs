//! Temporary directories for server data.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use queen_loadtest::load::unique_name;

/// A uniquely named directory that is removed with its contents on drop.
#[derive(Debug)]
pub(crate) struct TempDir(PathBuf);

impl TempDir {
    pub(crate) fn new(label: &str) -> io::Result<TempDir> {
        TempDir::new_in(&env::temp_dir(), label)
    }

    pub(crate) fn new_in(parent: &Path, label: &str) -> io::Result<TempDir> {
        let path = parent.join(format!("queen-{label}-{}", unique_name()));
        fs::create_dir(&path)?;
        // When started by root, PostgreSQL runs as another user and needs access.
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
        Ok(TempDir(path))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("could not remove {}: {error}", self.0.display());
        }
    }
}
