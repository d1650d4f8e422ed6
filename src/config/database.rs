//! Durable-queue settings, and the choice between external, embedded and no PostgreSQL. `load`
//! calls this, and reports its errors together with those of the other settings.

use std::path::PathBuf;
use std::time::Duration;

use super::Host;
use super::parse::{Loader, group_names};
use super::secret::{EncryptionKey, OldKey, padding_warning};
use super::settings::{DurableArgs, PostgresArgs, Settings, StateArgs, TenancyArgs};
use queen_types::{ConnectSettings, LogGroups, StateLimits, TimerLimits};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DurableConfig {
    pub choice: DatabaseChoice,
    /// `None` selects the default location.
    pub data_dir: Option<PathBuf>,
    /// Location of the PostgreSQL binaries; `None` searches for them.
    pub pg_bin_dir: Option<PathBuf>,
    /// `None` selects `spool` in the data directory.
    pub spool_dir: Option<PathBuf>,
    /// Size limit of the spool, which buffers pushes on disk while PostgreSQL is unavailable.
    pub spool_bytes_max: u64,
    pub cache_bytes: usize,
    pub dedup_cache_bytes: usize,
    pub pop_max_bytes: usize,
    /// Per-tenant rate limits and quotas for KV, locks and timers.
    pub state_limits: StateLimits,
    pub timer_limits: TimerLimits,
    /// Shortest interval between scans for due timers.
    pub timer_tick: Duration,
    /// Number of groups that the tenants are divided into, each with its own leader.
    pub log_groups: LogGroups,
    /// Time without progress after which a consumer group is reported.
    pub stall: Duration,
    pub retention_interval: Duration,
    /// Row limit of one retention batch.
    pub retention_rows: i32,
    /// Idle time before an empty partition is deleted; `None` means never.
    pub partition_idle: Option<Duration>,
    /// `None` disables encryption at rest.
    pub encryption_key: Option<EncryptionKey>,
    pub old_encryption_keys: Vec<OldKey>,
    /// Whether new consumer groups start at the oldest message by default.
    pub starts_at_oldest: bool,
    pub allow_fsync_off: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DatabaseChoice {
    /// Only ephemeral queues are served.
    Off {
        /// The cause and the remedy, for operators.
        reason: String,
        /// Whether the operator asked for this. Otherwise the broker is degraded.
        is_intended: bool,
    },
    /// An existing PostgreSQL server, from either `DATABASE_URL` or the `PG_*` settings.
    Server(ConnectSettings),
    /// A PostgreSQL server that the broker starts and manages.
    Embedded,
}

/// Setting any of these selects an external server.
const SERVER_SETTINGS: [&str; 5] = ["PG_HOST", "PG_PORT", "PG_USER", "PG_PASSWORD", "PG_DATABASE"];

/// These apply to an external server but do not select one.
const TLS_SETTINGS: [&str; 4] =
    ["PG_SSLMODE", "PG_USE_SSL", "PG_SSL_REJECT_UNAUTHORIZED", "PG_SSLROOTCERT"];

impl Loader {
    pub(super) fn durable(&mut self, settings: &Settings, host: &Host<'_>) -> DurableConfig {
        let args = &settings.durable;
        DurableConfig {
            choice: self.database_choice(settings, host),
            data_dir: args.data_dir.clone(),
            pg_bin_dir: args.pg_bin.clone(),
            spool_dir: args.spool_dir.clone(),
            spool_bytes_max: args.spool_max_bytes,
            cache_bytes: args.durable_cache_bytes as usize,
            dedup_cache_bytes: args.dedup_cache_bytes as usize,
            pop_max_bytes: args.pop_max_bytes as usize,
            state_limits: StateLimits {
                reads_per_s: settings.state.kv_read_rate,
                writes_per_s: settings.state.kv_write_rate,
                kv_rows: settings.state.kv_max_rows,
                kv_bytes: settings.state.kv_max_bytes,
                timer_rows: settings.state.timers_max_rows,
            },
            timer_limits: TimerLimits {
                horizon_s: settings.state.timers_max_horizon_s as u32,
                payload_bytes: settings.state.timers_max_payload_bytes as u32,
            },
            timer_tick: Duration::from_millis(settings.state.timer_tick_ms),
            log_groups: LogGroups(args.log_groups as usize),
            stall: Duration::from_millis(args.stall_ms),
            retention_interval: Duration::from_millis(args.retention_interval),
            retention_rows: args.retention_batch_size as i32,
            partition_idle: match args.partition_cleanup_days {
                0 => None,
                days => Some(Duration::from_secs(days * 24 * 60 * 60)),
            },
            encryption_key: args.encryption_key.clone(),
            old_encryption_keys: args.old_encryption_keys.clone().unwrap_or_default(),
            starts_at_oldest: args.default_subscription_mode == "all",
            allow_fsync_off: args.allow_fsync_off,
        }
    }

    fn database_choice(&mut self, settings: &Settings, host: &Host<'_>) -> DatabaseChoice {
        let disabled = |cause: &str| DatabaseChoice::Off {
            reason: format!("{cause} (for an external server, set DATABASE_URL or PG_HOST)"),
            is_intended: !settings.durable.durable,
        };
        if !settings.durable.durable {
            let pg_settings = [&["DATABASE_URL"][..], &SERVER_SETTINGS, &TLS_SETTINGS].concat();
            self.warn_ignored("QUEEN_DURABLE is off", &pg_settings);
            let unused = [group_names::<DurableArgs>(), group_names::<StateArgs>()].concat();
            self.ignore_invalid("QUEEN_DURABLE is off", &unused);
            return disabled("QUEEN_DURABLE is off; turn it on to enable durable queues");
        }
        let args = &settings.postgres;
        if let Some(url) = &args.database_url {
            self.warn_ignored("DATABASE_URL is set", &SERVER_SETTINGS);
            return DatabaseChoice::Server(ConnectSettings {
                database_url: Some(url.expose().to_owned()),
                ..self.tls_settings(args)
            });
        }
        if SERVER_SETTINGS.iter().any(|name| self.is_set(name)) {
            if let Some(password) = &args.pg_password {
                self.warnings.extend(padding_warning("PG_PASSWORD", password.expose()));
            }
            return DatabaseChoice::Server(ConnectSettings {
                host: args.pg_host.clone(),
                port: args.pg_port.map(|port| port.to_string()),
                user: args.pg_user.clone(),
                password: args.pg_password.as_ref().map(|secret| secret.expose().to_owned()),
                database: args.pg_database.clone(),
                ..self.tls_settings(args)
            });
        }
        self.warn_ignored("no external server is configured", &TLS_SETTINGS);
        match (host.has_postgres)(settings.durable.pg_bin.as_deref()) {
            Ok(true) => DatabaseChoice::Embedded,
            Ok(false) => disabled(
                "initdb and postgres were not found; install the package postgresql or \
                 postgresql-server, or set QUEEN_PG_BIN to their directory",
            ),
            Err(error) => {
                self.errors.push(error);
                DatabaseChoice::Embedded
            }
        }
    }

    /// Collects the TLS settings, translating the switches to a libpq `sslmode`.
    fn tls_settings(&mut self, args: &PostgresArgs) -> ConnectSettings {
        // libpq's variables may be meant for other programs, so they yield to our own settings.
        let has_own_mode = self.is_set("PG_SSLMODE") && self.source("PG_SSLMODE") != "PGSSLMODE";
        if has_own_mode {
            self.ignore_invalid("PG_SSLMODE is set", &["PG_USE_SSL", "PG_SSL_REJECT_UNAUTHORIZED"]);
        } else if !args.pg_use_ssl {
            self.ignore_invalid("PG_USE_SSL is off", &["PG_SSL_REJECT_UNAUTHORIZED"]);
        }
        let mut ssl_root_cert = args.pg_sslrootcert.clone();
        if (has_own_mode || args.pg_use_ssl) && self.source("PG_SSLROOTCERT") == "PGSSLROOTCERT" {
            // This value conflicts with every mode but `verify-full`, which defaults to it.
            ssl_root_cert.take_if(|roots| roots == "system");
        }
        let ssl_mode = if has_own_mode || !args.pg_use_ssl {
            args.pg_sslmode.clone()
        } else if args.pg_ssl_reject_unauthorized {
            ssl_root_cert.get_or_insert_with(|| "system".to_owned());
            Some("verify-full".to_owned())
        } else {
            Some("require".to_owned())
        };
        ConnectSettings { ssl_mode, ssl_root_cert, ..ConnectSettings::default() }
    }

    /// Decides whether a tenant needs a grant (a permission with quotas) to use ephemeral queues.
    /// Grants are stored in the database, so requiring them without one would reject every tenant.
    pub(super) fn require_grant(&mut self, args: &TenancyArgs, database: &DatabaseChoice) -> bool {
        let DatabaseChoice::Off { reason, .. } = database else {
            return args.ephemeral_require_grant.unwrap_or(args.tenancy_header);
        };
        if args.ephemeral_require_grant == Some(true) {
            let source = self.source("QUEEN_EPHEMERAL_REQUIRE_GRANT");
            self.errors.push(format!(
                "{source} is on, but there is no database to store grants: {reason}"
            ));
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::path::Path;

    use super::*;
    use crate::load::tests;
    use crate::{Config, ConfigError};

    type Environment<'a> = &'a [(&'a str, &'a str)];

    fn load_on(
        environment: Environment<'_>,
        usable_cpus: &[usize],
        has_postgres: &dyn Fn(Option<&Path>) -> Result<bool, String>,
    ) -> Result<Config, ConfigError> {
        let host = Host { usable_cpus, has_postgres, ..Host::default() };
        tests::load_on(&host, &[], environment)
    }

    fn load(environment: Environment<'_>, found: bool) -> Config {
        load_on(environment, &[0, 1, 2, 3], &|_| Ok(found)).unwrap()
    }

    fn errors(environment: Environment<'_>, found: bool) -> Vec<String> {
        match load_on(environment, &[0, 1, 2, 3], &|_| Ok(found)) {
            Err(ConfigError::Invalid(errors)) => errors,
            other => panic!("{other:?}"),
        }
    }

    fn reason(config: &Config) -> &str {
        match &config.durable.choice {
            DatabaseChoice::Off { reason, .. } => reason,
            other => panic!("{other:?}"),
        }
    }

    fn server(config: Config) -> ConnectSettings {
        match config.durable.choice {
            DatabaseChoice::Server(server) => server,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn tls_switch_verifies_by_default() {
        for (extra, mode, roots) in [
            (("PG_HOST", "db"), "verify-full", Some("system")),
            (("PG_SSL_ROOT_CERT", "/ca"), "verify-full", Some("/ca")),
            (("PG_SSL_REJECT_UNAUTHORIZED", "no"), "require", None),
            (("PG_SSLMODE", "verify-ca"), "verify-ca", None),
            (("PGSSLMODE", "disable"), "verify-full", Some("system")),
            (("PGSSLROOTCERT", "system"), "verify-full", Some("system")),
        ] {
            let settings = server(load(&[("PG_DB", "x"), ("PG_USE_SSL", "true"), extra], true));
            assert_eq!(settings.database.as_deref(), Some("x"));
            assert_eq!(settings.ssl_mode.as_deref(), Some(mode));
            assert_eq!(settings.ssl_root_cert.as_deref(), roots);
        }
    }

    #[test]
    fn defaults_to_embedded_if_installed() {
        let config = load(&[], true);
        assert_eq!(config.durable.choice, DatabaseChoice::Embedded);
        assert_eq!(config.durable.data_dir, None);
        assert!(!config.durable.allow_fsync_off);
        assert!(config.warnings.is_empty());
        let config = load(&[], false);
        for word in ["install", "QUEEN_PG_BIN", "DATABASE_URL", "PG_HOST"] {
            assert!(reason(&config).contains(word), "{}", reason(&config));
        }
        assert!(config.warnings.is_empty());
        let config = load(&[("QUEEN_DURABLE", "off")], true);
        assert!(reason(&config).starts_with("QUEEN_DURABLE is off"));
    }

    #[test]
    fn embedded_postgres_reserves_a_cpu() {
        let config = load(&[], true);
        assert_eq!((config.server.shards, &config.server.engine_cpus[..]), (2, &[0, 1][..]));
        assert!(config.server.pinning.contains("the engine gets CPU 0-1"));
        for environment in [&[("PG_HOST", "h")][..], &[("QUEEN_DURABLE", "0")]] {
            let config = load(environment, true);
            assert_eq!((config.server.shards, &config.server.engine_cpus[..]), (3, &[0][..]));
        }
        let few = load_on(&[], &[4, 5, 6], &|_| Ok(true)).unwrap();
        assert_eq!((few.server.shards, &few.server.engine_cpus[..]), (2, &[4][..]));
    }

    #[test]
    fn searches_for_binaries_only_when_needed() {
        let searched = RefCell::new(Vec::new());
        let search = |dir: Option<&Path>| {
            searched.borrow_mut().push(dir.map(Path::to_owned));
            Err("QUEEN_PG_BIN=/nowhere contains no initdb".to_owned())
        };
        let dir = ("QUEEN_PG_BIN", "/nowhere");
        for other in [("QUEEN_DURABLE", "off"), ("PG_USER", "u"), ("DATABASE_URL", "x")] {
            assert!(load_on(&[dir, other], &[0], &search).is_ok());
        }
        assert!(searched.borrow().is_empty());
        let result = load_on(&[dir], &[0], &search);
        let error = "QUEEN_PG_BIN=/nowhere contains no initdb".to_owned();
        assert_eq!(result, Err(ConfigError::Invalid(vec![error])));
        assert_eq!(*searched.borrow(), [Some(PathBuf::from("/nowhere"))]);
        // No follow-up error for settings that need a database.
        let required = ("QUEEN_EPHEMERAL_REQUIRE_GRANT", "on");
        match load_on(&[dir, required], &[0], &search) {
            Err(ConfigError::Invalid(errors)) => assert_eq!(errors.len(), 1, "{errors:?}"),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn pg_settings_select_external_server() {
        let parts = [
            ("PG_HOST", "db"),
            ("PG_PORT", "5433"),
            ("PG_USER", "queen"),
            ("PG_PASSWORD", " p w "),
            ("PG_DATABASE", "broker"),
            ("PG_SSLMODE", "Verify-Full"),
            ("PG_SSLROOTCERT", "/ca.pem"),
        ];
        let config = load(&parts, true);
        assert_eq!(config.warnings, [padding_warning("PG_PASSWORD", " p w ").unwrap()]);
        let text = |text: &str| Some(text.to_owned());
        let expected = ConnectSettings {
            database_url: None,
            host: text("db"),
            port: text("5433"),
            user: text("queen"),
            password: text(" p w "),
            database: text("broker"),
            ssl_mode: text("verify-full"),
            ssl_root_cert: text("/ca.pem"),
        };
        assert_eq!(server(config), expected);
        for (name, value) in &parts[..5] {
            assert!(server(load(&[(name, value)], true)).database_url.is_none());
        }
        let tls_only = load(&parts[5..], true);
        assert_eq!(tls_only.durable.choice, DatabaseChoice::Embedded);
        assert_eq!(
            tls_only.warnings,
            ["no external server is configured: PG_SSLMODE, PG_SSLROOTCERT are ignored"]
        );
    }

    #[test]
    fn off_overrides_url_overrides_pg_settings() {
        let all = [
            ("DATABASE_URL", "postgres://a:hunter2@h/d"),
            ("PG_PASSWORD", "hunter3"),
            ("PG_SSLMODE", "require"),
        ];
        let config = load(&all, true);
        assert_eq!(config.warnings, ["DATABASE_URL is set: PG_PASSWORD is ignored"]);
        let expected = ConnectSettings {
            database_url: Some("postgres://a:hunter2@h/d".to_owned()),
            ssl_mode: Some("require".to_owned()),
            ..ConnectSettings::default()
        };
        assert_eq!(server(config), expected);
        let off = [&all[..], &[("QUEEN_DURABLE", "off")]].concat();
        let config = load(&off, true);
        assert!(reason(&config).starts_with("QUEEN_DURABLE is off"));
        assert_eq!(
            config.warnings,
            ["QUEEN_DURABLE is off: DATABASE_URL, PG_PASSWORD, PG_SSLMODE are ignored"]
        );
        let one = load(&[("DATABASE_URL", "x"), ("PG_HOST", "y")], true);
        assert_eq!(one.warnings, ["DATABASE_URL is set: PG_HOST is ignored"]);
    }

    #[test]
    fn service_link_counts_as_unset() {
        for link in ["tcp://10.96.0.7:5432", "tcp://[fd00::7]:5432"] {
            let config = load(&[("PG_PORT", link)], true);
            assert_eq!(config.durable.choice, DatabaseChoice::Embedded);
            assert!(config.warnings[0].contains("enableServiceLinks: false"));
            assert_eq!(server(load(&[("PG_PORT", link), ("PG_HOST", "pg")], true)).port, None);
        }
        // Kubernetes never writes a host name, so an operator has set this one.
        assert_eq!(errors(&[("PG_PORT", "tcp://db:5432")], true).len(), 1);
    }

    #[test]
    fn passwords_are_never_printed() {
        let secrets = [("DATABASE_URL", "postgres://a:hunter2@h/d"), ("PG_PASSWORD", "hunter2")];
        let config = load(&secrets, true);
        assert!(!format!("{config:?}").contains("hunter2"));
        assert!(!config.warnings.concat().contains("hunter2"));
        let off = [&secrets[..], &[("QUEEN_DURABLE", "off")]].concat();
        let config = load(&off, true);
        assert!(!format!("{config:?}").contains("hunter2"));
        let invalid =
            [&secrets[1..], &[("PG_PORT", "0"), ("PG_SSLMODE", "no"), ("QUEEN_DURABLE", "?")]]
                .concat();
        let found = errors(&invalid, true);
        assert_eq!(found.len(), 3, "{found:?}");
        assert!(!found.concat().contains("hunter2"));
        // Secrets have no flags, and the error does not echo the value.
        for flag in ["--pg-password", "--database-url"] {
            let joined = format!("{flag}=hunter2");
            for arguments in [vec![flag, "hunter2"], vec![&joined]] {
                let found = tests::errors(&arguments, &[]);
                assert!(found[0].contains(flag), "{found:?}");
                assert!(!found.concat().contains("hunter2"), "{found:?}");
            }
        }
    }

    #[test]
    fn require_grant_defaults_to_tenancy() {
        const TENANCY: (&str, &str) = ("QUEEN_TENANCY_HEADER", "on");
        const ON: (&str, &str) = ("QUEEN_EPHEMERAL_REQUIRE_GRANT", "on");
        const OFF: (&str, &str) = ("QUEEN_EPHEMERAL_REQUIRE_GRANT", "off");
        const SERVER: (&str, &str) = ("PG_HOST", "h");
        for (environment, found, required) in [
            (&[][..], true, false),
            (&[TENANCY], true, true),
            (&[TENANCY, SERVER], false, true),
            (&[TENANCY], false, false),
            (&[TENANCY, OFF], true, false),
            (&[ON], true, true),
            (&[ON, SERVER], false, true),
            (&[OFF], false, false),
        ] {
            let config = load(environment, found);
            assert_eq!(config.ephemeral.require_grant, required, "{environment:?}");
        }
        for environment in [&[ON][..], &[ON, TENANCY], &[ON, SERVER, ("QUEEN_DURABLE", "off")]] {
            let found = errors(environment, false);
            assert_eq!(found.len(), 1, "{found:?}");
            let start = "QUEEN_EPHEMERAL_REQUIRE_GRANT is on, but there is no database";
            assert!(found[0].starts_with(start), "{}", found[0]);
            assert!(found[0].contains("DATABASE_URL"), "{}", found[0]);
        }
    }

    #[test]
    fn reads_embedded_settings() {
        let environment = [
            ("QUEEN_DATA_DIR", "/data dir"),
            ("QUEEN_PG_BIN", "/bin"),
            ("QUEEN_ALLOW_FSYNC_OFF", "yes"),
        ];
        let durable = load(&environment, true).durable;
        assert_eq!(durable.data_dir, Some(PathBuf::from("/data dir")));
        assert_eq!(durable.pg_bin_dir, Some(PathBuf::from("/bin")));
        assert!(durable.allow_fsync_off);
    }

    #[test]
    fn malformed_key_is_rejected_and_redacted() {
        let load = |key: &str| load_on(&[("QUEEN_ENCRYPTION_KEY", key)], &[0], &|_| Ok(true));
        let key = "0123456789abcdef".repeat(4);
        let config = load(&format!(" {key}\n")).unwrap();
        let parsed = config.durable.encryption_key.unwrap();
        assert_eq!(parsed.expose()[7], 0xef);
        assert_eq!(load("").unwrap().durable.encryption_key, None);
        for malformed in ["hunter2", &key[1..], &key.replace('f', "x")] {
            let Err(ConfigError::Invalid(errors)) = load(malformed) else {
                panic!("{malformed} should be rejected");
            };
            let text = "QUEEN_ENCRYPTION_KEY must be 64 hexadecimal digits (32 bytes)";
            assert_eq!(errors, [text]);
        }
    }

    #[test]
    fn default_subscription_mode() {
        let load =
            |mode: &str| load_on(&[("DEFAULT_SUBSCRIPTION_MODE", mode)], &[0], &|_| Ok(true));
        for (mode, at_oldest) in [("", true), ("new", false), ("new-only", false), ("ALL", true)] {
            let config = load(mode).unwrap();
            assert_eq!(config.durable.starts_at_oldest, at_oldest, "{mode}");
        }
        let Err(ConfigError::Invalid(errors)) = load("oldest") else {
            panic!("the mode should be rejected");
        };
        let text = "DEFAULT_SUBSCRIPTION_MODE must be one of new, new-only, all, not \"oldest\"";
        assert_eq!(errors, [text]);
    }
}
