//! Builds a [`Config`] from parsed settings: computes dependent defaults and checks combinations.
//! The entry point calls [`Config::load`] and starts the broker with the result.

use std::ffi::OsString;

use super::parse::Loader;
use super::pinning::{self, Pin, PinPlan};
use super::settings::{CpuArgs, ServerArgs, Settings};
use super::{
    Config, DatabaseChoice, EphemeralConfig, Host, IoChoice, MemoryTotal, ServerConfig, Spin,
    TenancyConfig, help,
};
use queen_tls::CertificateFiles;

/// Default of `QUEEN_SPIN_US` when shards are pinned. It covers the gaps between the consecutive
/// calls of a nearby client. A limit above 1 ms would take a whole CPU for 1,000 calls/s.
const SPIN_PINNED: Spin = Spin::Adaptive { limit_us: 200 };

/// Why [`Config::load`] returned no configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigError {
    /// The output of `--version`. The caller prints it and exits successfully.
    Version(String),
    /// One message per problem.
    Invalid(Vec<String>),
}

impl Config {
    /// Reads the command line (starting with the program name) and the environment. Flags override
    /// variables, and blank variables count as unset.
    pub fn load<Argument: Into<OsString> + Clone>(
        arguments: impl IntoIterator<Item = Argument>,
        environment: impl Fn(&str) -> Option<OsString>,
        host: &Host<'_>,
    ) -> Result<Config, ConfigError> {
        assert!(!host.usable_cpus.is_empty());
        let flags = help::command().try_get_matches_from(arguments).map_err(|error| {
            if error.use_stderr() {
                let text = error.to_string();
                let text = text.trim_start_matches("error: ").trim_end();
                ConfigError::Invalid(vec![text.to_owned()])
            } else {
                ConfigError::Version(error.to_string())
            }
        })?;
        let mut loader = Loader::default();
        let mut settings = loader.parse(&flags, &environment);
        let memory = MemoryTotal::new(settings.server.memory_bytes, host.cgroup.memory_bytes);
        loader.fit_budgets(&mut settings, memory);
        let config = loader.config(&settings, host, memory);
        let errors = loader.into_errors();
        if errors.is_empty() { Ok(config) } else { Err(ConfigError::Invalid(errors)) }
    }

    /// Call this before listening. It is not part of [`Config::load`], because commands such as
    /// `backup` run with the broker's settings and open no port.
    ///
    /// # Errors
    /// Other hosts could use the broker without a token, and the operator has not asked for that.
    pub fn check_exposure(&self) -> Result<(), String> {
        let address = self.server.bind_addr;
        if address.to_canonical().is_loopback()
            || self.jwt.is_some()
            || self.jwt_switch == Some(false)
        {
            return Ok(());
        }
        Err(format!(
            "QUEEN_BIND_ADDR is {address}, which needs authentication: set JWT_SECRET or another \
             key (see docs/operations/security.md). To give full access to anyone who can reach \
             the port, set JWT_ENABLED=off"
        ))
    }
}

impl Loader {
    fn config(&mut self, settings: &Settings, host: &Host<'_>, memory: MemoryTotal) -> Config {
        let durable = self.durable(settings, host);
        let embedded = durable.choice == DatabaseChoice::Embedded;
        Config {
            server: self.server(settings, host, embedded, memory),
            memory,
            ephemeral: self.ephemeral(settings, &durable.choice),
            tenancy: TenancyConfig {
                header: settings.tenancy.tenancy_header,
                max_tenants: settings.tenancy.kv_max_tenants as usize,
            },
            jwt: self.jwt(&settings.jwt, settings.tenancy.tenancy_header),
            jwt_switch: settings.jwt.jwt_enabled,
            user_limits: crate::memory::user_limits(settings),
            durable,
            log_filter: settings.logging.log.clone(),
            log_json: settings.logging.log_json,
            warnings: std::mem::take(&mut self.warnings),
        }
    }

    fn server(
        &mut self,
        settings: &Settings,
        host: &Host<'_>,
        embedded: bool,
        memory: MemoryTotal,
    ) -> ServerConfig {
        let Settings { server, cpu, .. } = settings;
        let host = &Host { usable_cpus: &cpu.pin.usable_cpus(host), ..*host };
        let plan = self.pin_plan(cpu, host, embedded, memory);
        let has_authentication = self.has_authentication(&settings.jwt);
        if server.tls_cert.is_some() != server.tls_key.is_some() {
            self.errors.push("QUEEN_TLS_CERT and QUEEN_TLS_KEY must be set together".into());
        }
        let tls = server.tls_cert.clone().zip(server.tls_key.clone());
        // TLS more than doubles the memory that a connection can have.
        let is_halved = tls.is_some() && !self.is_set("QUEEN_MAX_CONNECTIONS");
        ServerConfig {
            port: server.port as u16,
            bind_addr: server.bind_addr,
            socket: server.socket.clone(),
            ready_file: server.ready_file.clone(),
            advertise_addr: server.advertise_addr.clone(),
            tls: tls.map(|(chain, key)| CertificateFiles { chain, key }),
            cors_origins: server.cors_origins.clone().unwrap_or_default(),
            allowed_hosts: allowed_hosts(server, has_authentication),
            io: self.io(&cpu.io),
            shards: plan.pins.len() as u16,
            spin: self.spin(cpu, &plan, host),
            pins: plan.pins,
            engine_cpus: plan.engine_cpus,
            pinning: plan.summary,
            max_body_bytes: server.max_body_bytes as usize,
            request_buffer_bytes: server.request_buffer_bytes as usize,
            response_buffer_bytes: server.response_buffer_bytes as usize,
            connection_buffer_bytes: server.connection_buffer_bytes as usize,
            min_transfer_bytes_per_s: server.min_transfer_bytes_per_s,
            head_timeout_ms: server.head_timeout_ms,
            idle_timeout_ms: server.idle_timeout_ms,
            drain_timeout_ms: server.drain_timeout_ms,
            max_connections: server.max_connections as usize / if is_halved { 2 } else { 1 },
        }
    }

    fn io(&mut self, driver: &str) -> IoChoice {
        match driver {
            "uring" => IoChoice::Uring,
            "epoll" => IoChoice::Epoll,
            "glommio" => {
                if !cfg!(feature = "glommio") {
                    let source = self.source("QUEEN_IO");
                    self.errors.push(format!(
                        "{source}=glommio is not supported by this build; rebuild with \
                         `cargo build --release --features glommio` (needs git and a C compiler)"
                    ));
                }
                IoChoice::Glommio
            }
            _ => IoChoice::Auto,
        }
    }

    /// Disables adaptive busy polling if it would starve another thread.
    fn spin(&mut self, args: &CpuArgs, plan: &PinPlan, host: &Host<'_>) -> Spin {
        let pinned = plan.pins.iter().all(Option::is_some);
        let has_spare_cpu = plan.pins.len() < host.usable_cpus.len();
        match args.spin_us {
            None if pinned && host.cpu_quota().is_none() => SPIN_PINNED,
            None => Spin::NEVER,
            Some(Spin::Always) => {
                self.warnings.extend(pinning::polling_warning(plan, host.cpu_quota()));
                Spin::Always
            }
            Some(spin) if spin == Spin::NEVER || pinned || has_spare_cpu => spin,
            Some(_) => {
                self.warn_ignored("there are more threads than CPUs", &["QUEEN_SPIN_US"]);
                Spin::NEVER
            }
        }
    }

    fn pin_plan(
        &mut self,
        args: &CpuArgs,
        host: &Host<'_>,
        embedded: bool,
        memory: MemoryTotal,
    ) -> PinPlan {
        let quota = host.cpu_quota();
        let topology = host.topology();
        let shards = match args.shards {
            Some(shards) => Some(shards as u16),
            // The value was invalid; avoid follow-up errors based on the default.
            None if self.is_set("QUEEN_SHARDS") => None,
            None => {
                let shards = pinning::default_shards(&topology, quota, embedded);
                Some(shards.min(memory.shards_max()).min(args.pin.shards_max()))
            }
        };
        let errors = pinning::validate(&args.pin, shards, host);
        for error in &errors {
            self.errors.push(format!("{} {error}", self.source("QUEEN_PIN")));
        }
        let plan = match shards {
            Some(shards) if args.pin == Pin::Auto && quota.is_some() => {
                PinPlan::unpinned(shards.into(), "the cgroup CPU quota is below the CPU count")
            }
            Some(shards) if errors.is_empty() => {
                pinning::plan(&args.pin, shards, &topology, embedded)
            }
            // Placeholder: loading fails anyway.
            _ => pinning::plan(&Pin::Off, 1, &topology, embedded),
        };
        self.warnings.extend(pinning::shared_core_warning(&plan, &topology));
        let used = Vec::from_iter(plan.pins.iter().flatten().chain(&plan.engine_cpus).copied());
        self.warnings.extend(pinning::isolation_warning(&used, host));
        plan
    }

    fn ephemeral(&mut self, settings: &Settings, database: &DatabaseChoice) -> EphemeralConfig {
        let args = &settings.ephemeral;
        let max_bytes = args.ephemeral_max_bytes.max(1);
        let queue_max_bytes = args.ephemeral_queue_max_bytes;
        if queue_max_bytes > max_bytes {
            self.warnings.push(format!(
                "QUEEN_EPHEMERAL_QUEUE_MAX_BYTES ({queue_max_bytes}) exceeds \
                 QUEEN_EPHEMERAL_MAX_BYTES ({max_bytes}), so one queue can fill the broker"
            ));
        }
        if args.ephemeral_rate.is_none() {
            self.warn_ignored("QUEEN_EPHEMERAL_RATE is unset", &["QUEEN_EPHEMERAL_BURST"]);
        }
        let nonzero_ms = |seconds: u64| (seconds > 0).then_some(seconds * 1_000);
        EphemeralConfig {
            max_bytes,
            queue_max_bytes,
            messaging_max_bytes: args.messaging_max_bytes,
            queue_max_length: args.ephemeral_queue_max_length,
            lease_ms: args.ephemeral_lease_s * 1_000,
            retry_limit: args.ephemeral_retry_limit as u32,
            implicit_idle_ms: nonzero_ms(args.ephemeral_implicit_idle_s),
            linger_ms: nonzero_ms(args.ephemeral_linger_s),
            ttl_tick_ms: args.ttl_tick_ms,
            max_ttl_ms: args.ephemeral_max_ttl_s.and_then(nonzero_ms),
            group_expires_ms: Some(args.ephemeral_group_expires_ms).filter(|&ms| ms > 0),
            rate_per_s: args.ephemeral_rate,
            burst: args.ephemeral_burst,
            require_grant: self.require_grant(&settings.tenancy, database),
            pop_default_timeout_ms: settings.server.pop_default_timeout_ms,
        }
    }
}

/// Returns the names to accept in the `Host` header, or `None` to skip the check. Without
/// authentication, DNS rebinding reaches any address, including a port that a container publishes on
/// loopback. The advertised host is always included, because other brokers use it.
fn allowed_hosts(server: &ServerArgs, has_authentication: bool) -> Option<Vec<String>> {
    let mut hosts = server.allowed_hosts.clone().or((!has_authentication).then(Vec::new))?;
    let advertised = server.advertise_addr.as_ref().and_then(|address| address.rsplit_once(':'));
    hosts.extend(advertised.map(|(host, _)| host.trim_end_matches('.').to_owned()));
    Some(hosts)
}

#[cfg(test)]
pub(super) mod tests {
    use std::os::unix::ffi::OsStringExt;

    use super::*;
    use crate::CgroupLimits;
    use crate::parse::setting_names;

    pub(crate) fn load_on(
        host: &Host<'_>,
        arguments: &[&str],
        environment: &[(&str, &str)],
    ) -> Result<Config, ConfigError> {
        let arguments = std::iter::once("queen").chain(arguments.iter().copied());
        let variable = |name: &str| {
            let found = environment.iter().find(|(key, _)| *key == name);
            found.map(|(_, value)| OsString::from(value))
        };
        Config::load(arguments, variable, host)
    }

    pub(crate) fn load(
        arguments: &[&str],
        environment: &[(&str, &str)],
    ) -> Result<Config, ConfigError> {
        let host = Host { usable_cpus: &[0, 1, 2, 5], ..Host::default() };
        load_on(&host, arguments, environment)
    }

    #[test]
    fn rejects_non_utf8_value() {
        let variable = |name: &str| {
            let is_key = name == "QUEEN_ENCRYPTION_KEY";
            is_key.then(|| OsString::from_vec(vec![b'a', 0xff]))
        };
        let errors = vec!["QUEEN_ENCRYPTION_KEY must be UTF-8".to_owned()];
        let result = Config::load(["queen"], variable, &Host::default());
        assert_eq!(result, Err(ConfigError::Invalid(errors)));
    }

    pub(crate) fn errors(arguments: &[&str], environment: &[(&str, &str)]) -> Vec<String> {
        match load(arguments, environment) {
            Err(ConfigError::Invalid(errors)) => errors,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn defaults() {
        let config = load_on(&Host::default(), &[], &[]).unwrap();
        assert_eq!(config.server.port, 6632);
        assert_eq!(config.server.bind_addr.to_string(), "127.0.0.1");
        assert_eq!(config.server.io, IoChoice::Auto);
        assert_eq!(config.server.shards, 1);
        assert_eq!(config.server.pins, [Some(0)]);
        assert_eq!(config.server.max_body_bytes, 64 * 1024 * 1024);
        assert_eq!(config.server.head_timeout_ms, 10_000);
        assert_eq!(config.server.idle_timeout_ms, 75_000);
        assert_eq!(config.server.drain_timeout_ms, 70_000);
        assert_eq!(config.server.max_connections, 65_536);
        assert_eq!(config.ephemeral.max_bytes, 256 * 1024 * 1024);
        assert_eq!(config.ephemeral.queue_max_bytes, 16 * 1024 * 1024);
        assert_eq!(config.ephemeral.queue_max_length, 10_000);
        assert_eq!(config.ephemeral.lease_ms, 30_000);
        assert_eq!(config.ephemeral.retry_limit, 5);
        assert_eq!(config.ephemeral.implicit_idle_ms, Some(300_000));
        assert_eq!(config.ephemeral.linger_ms, Some(60_000));
        assert_eq!(config.ephemeral.ttl_tick_ms, 100);
        assert_eq!(config.ephemeral.rate_per_s, None);
        assert_eq!(config.ephemeral.burst, 10_000);
        assert_eq!(config.ephemeral.pop_default_timeout_ms, 30_000);
        assert!(!config.tenancy.header);
        assert_eq!(config.tenancy.max_tenants, 10_000);
        assert_eq!(config.log_filter, "info");
        assert!(config.warnings.is_empty());
    }

    #[test]
    fn flags_override_environment() {
        let environment = [
            ("PORT", "7000"),
            ("QUEEN_BIND_ADDR", "::1"),
            ("QUEEN_IO", "EPOLL"),
            ("QUEEN_EPHEMERAL_LINGER_S", "0"),
            ("QUEEN_EPHEMERAL_IMPLICIT_IDLE_S", "0"),
            ("QUEEN_EPHEMERAL_RATE", " 5000 "),
            ("QUEEN_EPHEMERAL_MAX_BYTES", ""),
            ("QUEEN_TENANCY_HEADER", "Yes"),
            ("QUEEN_LOG", "queen=debug,info"),
        ];
        let config = load(&["--port", "0", "--ephemeral-lease-s=2"], &environment).unwrap();
        assert_eq!(config.server.port, 0);
        assert_eq!(config.server.bind_addr.to_string(), "::1");
        assert_eq!(config.server.io, IoChoice::Epoll);
        assert_eq!(config.ephemeral.linger_ms, None);
        assert_eq!(config.ephemeral.implicit_idle_ms, None);
        assert_eq!(config.ephemeral.rate_per_s, Some(5_000));
        assert_eq!(config.ephemeral.lease_ms, 2_000);
        assert_eq!(config.ephemeral.max_bytes, 268_435_456);
        assert!(config.tenancy.header);
        assert_eq!(config.log_filter, "queen=debug,info");
    }

    #[test]
    fn public_address_needs_authentication_or_an_explicit_off() {
        let key = [("JWT_SECRET", &*"s".repeat(32))];
        for (address, environment, may_serve, checks_host) in [
            ("::1", &[][..], true, true),
            ("::ffff:127.0.0.2", &[], true, true),
            ("::", &[], false, true),
            ("10.0.0.1", &[("JWT_ENABLED", " "), ("JWT_SECRET", "")], false, true),
            ("0.0.0.0", &[("JWT_ENABLED", "off")], true, true),
            ("0.0.0.0", &key, true, false),
        ] {
            let config = load(&["--bind-addr", address], environment).unwrap();
            assert!(config.warnings.is_empty(), "{:?}", config.warnings);
            assert_eq!(config.check_exposure().is_ok(), may_serve, "{address}");
            assert_eq!(config.server.allowed_hosts.is_some(), checks_host, "{address}");
        }
        let server = load(&["--advertise-addr=a.example.:1"], &[]).unwrap().server;
        assert_eq!(server.allowed_hosts.unwrap(), ["a.example"]);
        assert_eq!(
            errors(&["--cors-origins=https://a.example/", "--allowed-hosts=a.example:1"], &[])
                .len(),
            2
        );
    }

    #[test]
    fn sizes_and_durations_accept_units() {
        let environment =
            [("QUEEN_EPHEMERAL_MAX_BYTES", "1GiB"), ("QUEEN_EPHEMERAL_LEASE_S", "2m")];
        let config = load(&["--idle-timeout-ms", "30s"], &environment).unwrap();
        assert_eq!(config.ephemeral.max_bytes, 1 << 30);
        assert_eq!(config.ephemeral.lease_ms, 120_000);
        assert_eq!(config.server.idle_timeout_ms, 30_000);
        let invalid = ["--max-body-bytes=2GiB", "--ephemeral-lease-s=1500ms", "--port=1s"];
        assert_eq!(errors(&invalid, &[]).len(), invalid.len());
    }

    #[test]
    fn switches() {
        for (texts, on) in
            [(["1", "on", "TRUE", "yes"], true), (["0", "off", "false", "no"], false)]
        {
            for text in texts {
                let config = load(&["--tenancy-header", text], &[]).unwrap();
                assert_eq!(config.tenancy.header, on, "{text}");
            }
        }
        assert_eq!(errors(&["--tenancy-header", "maybe"], &[]).len(), 1);
    }

    #[test]
    fn glommio_requires_feature() {
        if cfg!(feature = "glommio") {
            let config = load(&["--io", "glommio"], &[]).unwrap();
            assert_eq!(config.server.io, IoChoice::Glommio);
        } else {
            let errors = errors(&[], &[("QUEEN_IO", "glommio")]);
            assert_eq!(errors.len(), 1, "{errors:?}");
            assert!(errors[0].contains("--features glommio"), "{errors:?}");
        }
    }

    #[test]
    fn zero_byte_limit_becomes_one() {
        let config = load(&[], &[("QUEEN_EPHEMERAL_MAX_BYTES", "0")]).unwrap();
        assert_eq!(config.ephemeral.max_bytes, 1);
        assert_eq!(config.warnings.len(), 1, "{:?}", config.warnings);
    }

    #[test]
    fn primary_name_overrides_alias() {
        let config = load(&[], &[("DEFAULT_TIMEOUT", "5")]).unwrap();
        assert_eq!(config.ephemeral.pop_default_timeout_ms, 5);
        let both = [("DEFAULT_TIMEOUT", "5"), ("POP_DEFAULT_TIMEOUT_MS", "7")];
        let config = load(&[], &both).unwrap();
        assert_eq!(config.ephemeral.pop_default_timeout_ms, 7);
        assert!(config.warnings[0].contains("DEFAULT_TIMEOUT is ignored"));
    }

    #[test]
    fn assigns_shards_to_cpus() {
        let server = |arguments: &[&str]| load(arguments, &[]).unwrap().server;
        let defaults = server(&[]);
        assert_eq!(defaults.shards, 3);
        assert_eq!(defaults.pins, [Some(1), Some(2), Some(5)]);
        assert!(defaults.pinning.contains("pinned to CPU 1-2,5"));
        let as_many_as_cpus = server(&["--shards", "4"]);
        assert_eq!(as_many_as_cpus.shards, 4);
        assert_eq!(as_many_as_cpus.pins, [None; 4]);
        assert_eq!(server(&["--pin", "off"]).pins, [None; 3]);
        assert_eq!(server(&["--pin", "0"]).pins, [Some(0)]);
        assert_eq!(server(&["--shards", "2", "--pin", "5,0-1"]).pins, [Some(5), Some(0)]);
    }

    #[test]
    fn spinning_requires_enough_cpus() {
        let spin = |arguments: &[&str]| load(arguments, &[]).unwrap().server.spin;
        let explicit = Spin::Adaptive { limit_us: 70 };
        assert_eq!(spin(&[]), SPIN_PINNED);
        assert_eq!(spin(&["--pin", "off"]), Spin::NEVER);
        assert_eq!(spin(&["--spin-us", "0"]), Spin::NEVER);
        assert_eq!(spin(&["--spin-us", "70", "--pin", "off"]), explicit);
        assert_eq!(spin(&["--spin-us", "70", "--shards", "4", "--pin", "0-2,5"]), explicit);
        let oversubscribed = load(&["--spin-us", "70", "--shards", "4"], &[]).unwrap();
        assert_eq!(oversubscribed.server.spin, Spin::NEVER);
        assert!(oversubscribed.warnings[0].ends_with("QUEEN_SPIN_US is ignored"));
    }

    #[test]
    fn constant_polling_warns_about_shared_cpus() {
        for (flags, quota, problem) in [
            (&[][..], None, None),
            (&["--pin=off"], None, Some("the shards are not pinned")),
            (&["--shards=5"], None, Some("the shards are not pinned")),
            (&["--shards=4", "--pin=0-3"], None, Some("the shards leave no CPU")),
            (&["--pin=1"], Some(2), Some("the cgroup CPU quota")),
        ] {
            let cgroup = CgroupLimits { cpus: quota, memory_bytes: None };
            let host = Host { usable_cpus: &[0, 1, 2, 3], cgroup, ..Host::default() };
            let config = load_on(&host, flags, &[("QUEEN_SPIN_US", "always")]).unwrap();
            assert_eq!(config.server.spin, Spin::Always);
            assert_eq!(config.warnings.len(), problem.iter().len(), "{flags:?}");
            assert!(problem.is_none_or(|text| config.warnings[0].contains(text)), "{flags:?}");
        }
    }

    #[test]
    fn single_cpu_polls_unless_it_has_a_quota() {
        for (quota, pin, spin) in [(None, Some(3), SPIN_PINNED), (Some(0), None, Spin::NEVER)] {
            let cgroup = CgroupLimits { cpus: quota, memory_bytes: None };
            let host = Host { usable_cpus: &[3], cgroup, ..Host::default() };
            let server = Config::load(["queen"], |_| None, &host).unwrap().server;
            assert_eq!(server.pins, [pin]);
            assert_eq!(server.spin, spin);
        }
    }

    #[test]
    fn rejects_invalid_shards_and_pins() {
        for (shards, pin, expected) in [
            ("64", "auto", &["QUEEN_SHARDS must be an integer from 1 to 62"][..]),
            ("0", "0", &["QUEEN_SHARDS must be"]),
            ("2", "all", &["QUEEN_PIN must be auto, off, or a list of CPUs such as 0,2-5"]),
            (
                "3",
                "0,1",
                &["QUEEN_PIN lists 2 CPUs for 3 shards (QUEEN_SHARDS); usable CPUs: 0-2,5"],
            ),
            ("2", "1,1", &["QUEEN_PIN lists CPU 1 more", "QUEEN_PIN lists 1 CPU for 2 shards"]),
            ("many", "7", &["QUEEN_SHARDS must be", "QUEEN_PIN lists unavailable CPU 7"]),
        ] {
            let found = errors(&[], &[("QUEEN_SHARDS", shards), ("QUEEN_PIN", pin)]);
            assert_eq!(found.len(), expected.len(), "{found:?}");
            for (error, start) in found.iter().zip(expected) {
                assert!(error.starts_with(start), "{error}");
            }
        }
    }

    #[test]
    fn reports_all_errors() {
        let environment = [
            ("PORT", "65536"),
            ("QUEEN_BIND_ADDR", "localhost"),
            ("QUEEN_IO", "kqueue"),
            ("QUEEN_HEAD_TIMEOUT_MS", "0"),
            ("QUEEN_MAX_CONNECTIONS", "many"),
            ("QUEEN_EPHEMERAL_LEASE_S", "86401"),
            ("QUEEN_EPHEMERAL_RETRY_LIMIT", "0"),
            ("QUEEN_EPHEMERAL_RATE", "0"),
            ("DEFAULT_TIMEOUT", "300001"),
            ("QUEEN_LOG", "queen=loud"),
        ];
        let errors = errors(&["--ttl-tick-ms", "-1"], &environment);
        assert_eq!(errors.len(), environment.len() + 1, "{errors:?}");
        for (name, _) in environment {
            assert!(errors.iter().any(|error| error.starts_with(name)), "{name}");
        }
        for part in [
            "--ttl-tick-ms must be 1ms to 1m (in whole milliseconds)",
            "QUEEN_HEAD_TIMEOUT_MS must be 1ms to 1h",
        ] {
            assert!(errors.iter().any(|error| error.starts_with(part)), "{part}");
        }
    }

    #[test]
    fn validates_only_settings_in_use() {
        const JWT: (&str, &str) = ("JWT_ENABLED", "on");
        const KEY: (&str, &str) = ("JWT_SECRET", "a secret of more than thirty-two bytes");
        const HOST: (&str, &str) = ("PG_HOST", "db");
        const OFF: (&str, &str) = ("QUEEN_DURABLE", "off");
        const JWKS: (&str, &str) = ("JWT_JWKS_URL", "https://id.example");
        for (name, unused, used) in [
            ("PG_PORT", &[("DATABASE_URL", "x")][..], &[][..]),
            ("PG_PORT", &[OFF], &[HOST]),
            ("PG_SSLMODE", &[], &[HOST]),
            ("PG_USE_SSL", &[HOST, ("PG_SSLMODE", "require")], &[HOST]),
            ("PG_SSL_REJECT_UNAUTHORIZED", &[HOST], &[HOST, ("PG_USE_SSL", "on")]),
            ("QUEEN_ENCRYPTION_KEY", &[OFF], &[]),
            ("QUEEN_KV_MAX_ROWS", &[OFF], &[]),
            ("QUEEN_EPHEMERAL_BURST", &[], &[("QUEEN_EPHEMERAL_RATE", "1")]),
            ("JWT_ALGORITHM", &[], &[JWT, KEY]),
            ("JWT_SKIP_PATHS", &[], &[JWT, KEY]),
            ("JWT_JWKS_REFRESH_S", &[JWT, KEY], &[JWT, JWKS]),
            ("JWT_TRUST_TENANT_HEADER", &[JWT, KEY], &[JWT, KEY, ("QUEEN_TENANCY_HEADER", "on")]),
        ] {
            let invalid = [(name, "?")];
            let warnings = load(&[], &[unused, &invalid].concat()).expect(name).warnings;
            assert!(warnings.concat().contains(&format!("{name} is ignored")), "{warnings:?}");
            let errors = errors(&[], &[used, &invalid].concat());
            assert!(errors[0].starts_with(name), "{errors:?}");
        }
        assert_eq!(errors(&[], &[("JWT_ENABLED", "?"), ("QUEEN_DURABLE", "?")]).len(), 2);
    }

    #[test]
    fn rejects_misspelled_log_level() {
        assert!(errors(&[], &[("LOG_LEVEL", "warning")])[0].starts_with("LOG_LEVEL"));
    }

    #[test]
    fn rejects_unknown_flag() {
        assert!(errors(&["--prot", "1"], &[])[0].contains("--prot"));
    }

    #[test]
    fn help_and_version() {
        let help = help::settings_help();
        for name in setting_names() {
            assert!(help.contains(&name), "{name}");
        }
        assert!(help.contains("[default: 6632]") && help.contains("\nDurable queues:\n"));
        let (flags, after) =
            help.split_once("Secrets (environment only").expect("help has a secrets section");
        for name in ["DATABASE_URL", "PG_PASSWORD", "JWT_SECRET", "QUEEN_ENCRYPTION_KEY"] {
            assert!(after.contains(&format!("\n  {name}\n")), "{after}");
        }
        assert!(!flags.contains("--database-url") && !flags.contains("--pg-password"));
        let Err(ConfigError::Version(version)) = load(&["--version"], &[]) else {
            panic!("expected version output")
        };
        assert_eq!(version, format!("queen {}\n", env!("CARGO_PKG_VERSION")));
    }
}
