//! Repeats the embedded server tests as an unprivileged user.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::support::data_dir::{DataDir, TEMPLATE_VARIABLE, copy, is_root};

/// The conventional overflow UID, present on all Linux systems.
const USER_ID: u32 = 65_534;

#[test]
#[ignore = "slow; needs root"]
fn suite_passes_as_unprivileged_user() {
    assert!(is_root(), "this test needs root");
    let data_dir = DataDir::empty();
    // The user may not have access to Cargo's target directory.
    let binary = data_dir.root().join("tests");
    copy(&std::env::current_exe().expect("test binary path"), &binary);
    fs::set_permissions(&binary, fs::Permissions::from_mode(0o755)).expect("set permissions");
    let template_dir = data_dir.root().join("kept");
    fs::create_dir(&template_dir).expect("access directory");
    chown(&template_dir, Some(USER_ID), Some(USER_ID)).expect("chown");
    let output = Command::new(&binary)
        .arg("postgres::embedded::")
        .env(TEMPLATE_VARIABLE, &template_dir)
        .env("TMPDIR", "/tmp")
        .current_dir("/")
        .uid(USER_ID)
        .gid(USER_ID)
        .output()
        .expect("run test binary");
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{stdout}\n{stderr}");
    assert!(stdout.contains("test result: ok"), "{stdout}");
    assert!(!stdout.contains(" 0 passed"), "the filter matches no test: {stdout}");
}
