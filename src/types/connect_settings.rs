//! The settings that select an external PostgreSQL server, before validation.

/// Raw connection settings. Empty strings count as unset.
#[derive(Clone, Default, PartialEq, Eq, derive_more::Debug)]
// Omit all fields, as any of them might contain a misplaced password.
#[debug("ConnectSettings {{ .. }}")]
pub struct ConnectSettings {
    /// A URL or `keyword=value` pairs. The other fields supply parameters that it omits.
    pub database_url: Option<String>,
    /// Comma-separated host names, IP addresses or Unix socket directories.
    pub host: Option<String>,
    pub port: Option<String>,
    pub user: Option<String>,
    pub password: Option<String>,
    pub database: Option<String>,
    pub ssl_mode: Option<String>,
    /// A file path, or `system`.
    pub ssl_root_cert: Option<String>,
}
