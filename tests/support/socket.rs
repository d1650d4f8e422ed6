//! Brokers that listen on a Unix socket.

use std::path::{Path, PathBuf};

use super::broker::TempDir;
use super::{BrokerBuilder, Client};

/// A path for `QUEEN_SOCKET`, in a new directory that is removed when this is dropped.
#[derive(Debug)]
pub struct SocketPath {
    dir: TempDir,
    path: PathBuf,
}

impl Default for SocketPath {
    fn default() -> SocketPath {
        let dir = TempDir::new();
        std::fs::create_dir(&dir.0).expect("create the socket's directory");
        SocketPath { path: dir.0.join("queen.sock"), dir }
    }
}

impl SocketPath {
    pub fn dir(&self) -> &Path {
        &self.dir.0
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn url(&self) -> String {
        format!("unix://{}", self.path.display())
    }

    #[track_caller]
    pub fn client(&self) -> Client {
        Client::try_connect_unix(&self.path).expect("the socket accepts connections")
    }
}

impl BrokerBuilder {
    /// Makes the broker listen on `socket` beside its port.
    pub fn on_socket(self, socket: &SocketPath) -> BrokerBuilder {
        self.set("QUEEN_SOCKET", socket.path.display())
    }
}
