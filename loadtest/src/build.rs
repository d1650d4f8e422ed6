//! Builds the broker when a benchmark is run without `--broker`.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::LoadError;

/// Returns `explicit_path` if set. Otherwise builds the broker with the `release` profile and an
/// optional cargo `feature`, and returns the path of the executable.
pub fn broker(explicit_path: Option<&Path>, feature: Option<&str>) -> Result<PathBuf, LoadError> {
    if let Some(explicit_path) = explicit_path {
        return Ok(explicit_path.to_owned());
    }
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("../Cargo.toml");
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    // Selecting both packages resolves the same dependency features as a workspace build.
    let built = Command::new(cargo)
        .args(["build", "--release", "--package", "queen-broker"])
        .args(["--package", "queen-loadtest", "--bin", "queen"])
        .args(feature.map(|feature| format!("--features={feature}")))
        .arg("--manifest-path")
        .arg(manifest)
        .status()?;
    if !built.success() {
        return Err(LoadError::other("could not build the broker; fix the build or pass --broker"));
    }
    // This executable is in `<target>/<profile>/`.
    let executable = env::current_exe()?;
    let target_dir = executable.parent().and_then(Path::parent).unwrap_or(Path::new("target"));
    Ok(target_dir.join("release/queen"))
}
