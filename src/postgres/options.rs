//! Validates `DATABASE_URL` and the `PG_*` settings into [`ConnectOptions`], with libpq's defaults.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, TargetSessionAttrs};

use super::connect_limit::ConnectLimit;
use super::connection_string;
use super::embedded::Address;
use super::tls::{Roots, SslMode, TlsOptions};
use super::unsupported;
use queen_types::ConnectSettings;

const HOSTS_MAX: usize = 8;
const KEEPALIVE_S: u64 = 5;

/// How long sent data may remain unacknowledged. Linux also counts the time in which a working
/// server does not read, so this must leave slow statements to their own timeouts.
const USER_TIMEOUT: Duration = Duration::from_secs(30);

/// Used, if it exists, when a connection string has no host.
const DEFAULT_SOCKET_DIR: &str = "/var/run/postgresql";

// libpq's default files, relative to the home directory.
const ROOT_CERTIFICATE: &str = ".postgresql/root.crt";
const CLIENT_CERTIFICATE: &str = ".postgresql/postgresql.crt";
const CLIENT_KEY: &str = ".postgresql/postgresql.key";

const VERIFIED_REMEDY: &str = "set sslrootcert to the certificate of the server's CA, \
    sslmode=require and no sslrootcert to encrypt without verifying, or sslmode=disable for plain \
    text (in DATABASE_URL, or as PG_SSLROOTCERT and PG_SSLMODE)";
const REQUIRED_WITH_ROOTS_REMEDY: &str = "that mode verifies the server against sslrootcert or \
    ~/.postgresql/root.crt, so put the certificate of the server's CA there, remove both to encrypt \
    without verifying, or set sslmode=disable for plain text (in DATABASE_URL, or as PG_SSLMODE)";
const REQUIRED_REMEDY: &str =
    "for plain text, set sslmode=disable (in DATABASE_URL, or as PG_SSLMODE)";

/// One entry of the host list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The position in the configured list, from 1. Errors show it instead of the address.
    pub(crate) number: usize,
    /// A host name, IP address or Unix socket directory.
    pub host: String,
    /// libpq's `hostaddr`, which bypasses name resolution.
    pub address: Option<IpAddr>,
    pub port: u16,
}

impl Endpoint {
    pub fn is_socket(&self) -> bool {
        self.host.starts_with('/') && self.address.is_none()
    }

    /// Whether this is a socket or loopback. Names are not resolved, so DNS cannot turn TLS off.
    fn is_local(&self) -> bool {
        if let Some(address) = self.address.or_else(|| self.host.parse().ok()) {
            return address.to_canonical().is_loopback();
        }
        // RFC 6761 reserves this domain for loopback.
        let domain = self.host.trim_end_matches('.').rsplit('.').next();
        self.is_socket() || domain.is_some_and(|it| it.eq_ignore_ascii_case("localhost"))
    }
}

/// Endpoints in failover order, credentials and TLS options. `Debug` shows none of them.
#[derive(Clone, derive_more::Debug)]
#[debug("ConnectOptions {{ .. }}")]
pub struct ConnectOptions {
    pub endpoints: Vec<Endpoint>,
    tls: TlsPolicy,
    pub(crate) limit: ConnectLimit,
    /// The driver settings that all endpoints share, such as the credentials.
    config: Config,
}

/// The two differ only if no `sslmode` is configured.
#[derive(Clone)]
struct TlsPolicy {
    local: TlsOptions,
    remote: TlsOptions,
}

impl ConnectOptions {
    /// Validates the settings and checks that any TLS files can be loaded.
    ///
    /// # Errors
    /// One message per problem. Messages never quote a value that might contain a password.
    pub fn parse(settings: &ConnectSettings) -> Result<ConnectOptions, Vec<String>> {
        let mut parser = OptionsParser::new(settings);
        let endpoints = parser.endpoints();
        let over_network = endpoints.iter().any(|endpoint| !endpoint.is_socket());
        let tls = parser.tls(over_network);
        let config = parser.config();
        let limit = ConnectLimit::new(parser.connect_timeout());
        parser.reject_unsupported();
        if !parser.errors.is_empty() {
            return Err(parser.errors);
        }
        let options = ConnectOptions { endpoints, tls, limit, config };
        for part in options.split_by_tls() {
            let tls = part.tls_for(&part.endpoints[0]);
            if tls.mode != SslMode::Disable
                && !part.endpoints.iter().all(Endpoint::is_socket)
                && let Err(err) = tls.connector()
            {
                let remedy = part.tls_remedy().map(|it| format!("; {it}")).unwrap_or_default();
                return Err(vec![format!("TLS to PostgreSQL: {err}{remedy}")]);
            }
        }
        Ok(options)
    }

    pub(crate) fn tls_for(&self, endpoint: &Endpoint) -> &TlsOptions {
        if endpoint.is_local() { &self.tls.local } else { &self.tls.remote }
    }

    /// Whether TLS to `endpoint` is verified only because that is the default.
    pub(crate) fn is_verified_by_default(&self, endpoint: &Endpoint) -> bool {
        *self.tls_for(endpoint) != self.tls.local
    }

    /// The advice for a TLS failure, unless TLS is optional.
    pub fn tls_remedy(&self) -> Option<String> {
        if self.endpoints.iter().any(|it| self.is_verified_by_default(it)) {
            return Some(format!("a remote host needs verified TLS by default; {VERIFIED_REMEDY}"));
        }
        let TlsOptions { mode, roots, .. } = &self.tls.local;
        let remedy = match mode {
            SslMode::Disable | SslMode::Allow | SslMode::Prefer => return None,
            SslMode::Require if *roots == Roots::Unverified => REQUIRED_REMEDY,
            SslMode::Require => REQUIRED_WITH_ROOTS_REMEDY,
            SslMode::VerifyCa | SslMode::VerifyFull => VERIFIED_REMEDY,
        };
        Some(format!("the settings ask for sslmode={mode}; {remedy}"))
    }

    pub fn uses_system_roots(&self) -> bool {
        self.endpoints.iter().any(|endpoint| self.tls_for(endpoint).roots == Roots::System)
    }

    /// Divides the hosts, in order, into lists that each have one `sslmode`.
    pub fn split_by_tls(&self) -> Vec<ConnectOptions> {
        let lists = self.endpoints.chunk_by(|one, next| self.tls_for(one) == self.tls_for(next));
        lists.map(|list| ConnectOptions { endpoints: list.to_vec(), ..self.clone() }).collect()
    }

    /// Options for the Unix socket of the embedded server.
    pub fn for_embedded(address: &Address) -> ConnectOptions {
        let mut config = base_config();
        config.user(address.user).dbname(address.database);
        let tls =
            TlsOptions { mode: SslMode::Disable, roots: Roots::Unverified, client_cert: None };
        ConnectOptions {
            endpoints: vec![Endpoint {
                number: 1,
                host: address.socket_dir.display().to_string(),
                address: None,
                port: address.port,
            }],
            tls: TlsPolicy { local: tls.clone(), remote: tls },
            limit: ConnectLimit::new(None),
            config,
        }
    }

    /// Returns these options as environment variables for PostgreSQL's own tools. Unlike
    /// command-line arguments, variables do not expose the password to other users. libpq has one
    /// `sslmode` for all hosts, so the strictest applies; see [`Self::split_by_tls`].
    pub fn libpq_environment(&self) -> Vec<(&'static str, String)> {
        let is_local = self.endpoints.iter().all(Endpoint::is_local);
        let tls = if is_local { &self.tls.local } else { &self.tls.remote };
        let list = |part: fn(&Endpoint) -> String| {
            Some(Vec::from_iter(self.endpoints.iter().map(part)).join(","))
        };
        let (certificate, key) = tls.client_cert.clone().unzip();
        let text = |path: PathBuf| path.display().to_string();
        let roots = match &tls.roots {
            Roots::Unverified => None,
            Roots::File(path) => Some(text(path.clone())),
            Roots::System => Some("system".to_owned()),
        };
        let channel_binding = match self.config.get_channel_binding() {
            ChannelBinding::Disable => Some("disable"),
            ChannelBinding::Require => Some("require"),
            _ => None,
        };
        let variables = [
            ("PGHOST", list(|endpoint| endpoint.host.clone())),
            (
                "PGHOSTADDR",
                list(|endpoint| endpoint.address.map(|ip| ip.to_string()).unwrap_or_default()),
            ),
            ("PGPORT", list(|endpoint| endpoint.port.to_string())),
            ("PGUSER", self.config.get_user().map(Into::into)),
            (
                "PGPASSWORD",
                self.config.get_password().map(|bytes| String::from_utf8_lossy(bytes).into()),
            ),
            ("PGDATABASE", self.config.get_dbname().map(Into::into)),
            ("PGOPTIONS", self.config.get_options().map(Into::into)),
            ("PGCONNECT_TIMEOUT", Some(self.limit.longest().as_secs().to_string())),
            ("PGCHANNELBINDING", channel_binding.map(Into::into)),
            ("PGTARGETSESSIONATTRS", Some("read-write".to_owned())),
            ("PGSSLMODE", Some(tls.mode.to_string())),
            ("PGSSLROOTCERT", roots),
            ("PGSSLCERT", certificate.map(text)),
            ("PGSSLKEY", key.map(text)),
        ];
        variables.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    }

    /// The driver configuration for one endpoint.
    pub(crate) fn driver_config(&self, endpoint: &Endpoint) -> Config {
        let mut config = self.config.clone();
        config.host(&endpoint.host).port(endpoint.port);
        if let Some(address) = endpoint.address {
            config.hostaddr(address);
        }
        config
    }
}

fn base_config() -> Config {
    let mut config = Config::new();
    config
        .application_name("queen")
        .tcp_user_timeout(USER_TIMEOUT)
        .keepalives(true)
        .keepalives_idle(Duration::from_secs(KEEPALIVE_S))
        .keepalives_interval(Duration::from_secs(KEEPALIVE_S))
        .keepalives_retries(3);
    config
}

/// A value and the name of the setting it came from, for error messages.
struct SettingValue {
    setting: &'static str,
    value: String,
}

impl SettingValue {
    fn is_from_url(&self) -> bool {
        self.setting == "DATABASE_URL"
    }
}

/// Consumes parameters one by one, collecting all errors.
struct OptionsParser<'a> {
    settings: &'a ConnectSettings,
    /// Parameters of `DATABASE_URL` not consumed yet.
    parameters: Vec<connection_string::Parameter>,
    has_url: bool,
    errors: Vec<String>,
}

impl<'a> OptionsParser<'a> {
    fn new(settings: &'a ConnectSettings) -> OptionsParser<'a> {
        let mut errors = Vec::new();
        let url = settings.database_url.as_deref();
        let url = url.filter(|text| !text.trim().is_empty());
        let parameters = match url.map(connection_string::parse) {
            None => Vec::new(),
            Some(Ok(parameters)) => parameters,
            Some(Err(err)) => {
                errors.push(format!("DATABASE_URL {err}"));
                Vec::new()
            }
        };
        OptionsParser { settings, parameters, has_url: url.is_some(), errors }
    }

    /// Removes all occurrences of a parameter and returns the last value.
    fn take(&mut self, keyword: &str) -> Option<String> {
        let matching = self.parameters.extract_if(.., |param| param.keyword == keyword);
        matching.last().map(|param| param.value)
    }

    /// Takes `keyword` from `DATABASE_URL`, or else uses `fallback`, the value of `setting`.
    fn resolve(
        &mut self,
        keyword: &str,
        setting: &'static str,
        fallback: &Option<String>,
    ) -> Option<SettingValue> {
        if let Some(value) = self.take(keyword) {
            let setting = "DATABASE_URL";
            return Some(SettingValue { setting, value });
        }
        let value = fallback.clone().filter(|value| !value.is_empty())?;
        if value.contains('\0') {
            self.errors.push(format!("{setting} has a NUL character"));
            return None;
        }
        Some(SettingValue { setting, value })
    }

    fn endpoints(&mut self) -> Vec<Endpoint> {
        let settings = self.settings;
        let hosts = self.resolve("host", "PG_HOST", &settings.host);
        let addresses = self.take("hostaddr");
        let ports = self.resolve("port", "PG_PORT", &settings.port);
        let split = |text: &str| text.split(',').map(str::trim).map(str::to_owned).collect();
        let mut addresses: Vec<String> = addresses.as_deref().map(split).unwrap_or_default();
        let hosts: Vec<String> = match &hosts {
            Some(input) => split(&input.value),
            None if addresses.is_empty() => vec![String::new()],
            None => addresses.clone(),
        };
        if addresses.is_empty() {
            addresses.resize(hosts.len(), String::new());
        }
        let ports: Vec<u16> = ports.map(|input| self.ports(&input)).unwrap_or_default();
        if hosts.len() > HOSTS_MAX {
            let text = format!("the PostgreSQL host list has more than {HOSTS_MAX} hosts");
            self.errors.push(text);
        }
        if addresses.len() != hosts.len() || (ports.len() > 1 && ports.len() != hosts.len()) {
            let text = "the PostgreSQL host, hostaddr and port lists have different lengths";
            self.errors.push(text.to_owned());
            return Vec::new();
        }
        let port_of = |index: usize| ports.get(index).or(ports.first()).copied().unwrap_or(5432);
        let mut endpoints = Vec::new();
        for (index, (host, address)) in hosts.into_iter().zip(addresses).enumerate() {
            let address = match address.as_str() {
                "" => None,
                text => match text.parse() {
                    Ok(address) => Some(address),
                    Err(_) => {
                        let text = "DATABASE_URL has a hostaddr that is not an IP address";
                        self.errors.push(text.to_owned());
                        None
                    }
                },
            };
            let host = if host.is_empty() { self.default_host() } else { host };
            if host.starts_with('@') {
                let text = "a PostgreSQL host that starts with @ is an abstract socket, which is \
                            not supported; use a socket directory or TCP";
                self.errors.push(text.to_owned());
            }
            endpoints.push(Endpoint { number: index + 1, host, address, port: port_of(index) });
        }
        endpoints
    }

    fn default_host(&self) -> String {
        let local = self.has_url && Path::new(DEFAULT_SOCKET_DIR).is_dir();
        if local { DEFAULT_SOCKET_DIR } else { "localhost" }.to_owned()
    }

    fn ports(&mut self, input: &SettingValue) -> Vec<u16> {
        let parse = |text: &str| match text.trim() {
            "" => Some(5432),
            text => text.parse().ok().filter(|port| *port > 0),
        };
        let ports: Option<Vec<u16>> = input.value.split(',').map(parse).collect();
        if ports.is_none() {
            let text = format!("{}: port must be from 1 to 65535", input.setting);
            self.errors.push(text);
        }
        ports.unwrap_or_default()
    }

    fn tls(&mut self, over_network: bool) -> TlsPolicy {
        let settings = self.settings;
        let roots = self.resolve("sslrootcert", "PG_SSLROOTCERT", &settings.ssl_root_cert);
        let mode = self.resolve("sslmode", "PG_SSLMODE", &settings.ssl_mode);
        let is_system = |input: &SettingValue| input.value == "system";
        // `system` implies `verify-full`. If the URL and a setting disagree on that, the URL wins.
        let (roots, mode) = match (roots, mode) {
            (Some(roots), Some(mode)) if is_system(&roots) && mode.value != "verify-full" => {
                match (roots.is_from_url(), mode.is_from_url()) {
                    (true, false) => (Some(roots), None),
                    (false, true) => (None, Some(mode)),
                    _ => {
                        let text = "sslrootcert=system requires sslmode=verify-full, because \
                                    anyone can obtain a publicly trusted certificate";
                        self.errors.push(text.to_owned());
                        (Some(roots), Some(mode))
                    }
                }
            }
            other => other,
        };
        let roots = match roots {
            Some(input) if is_system(&input) => Roots::System,
            Some(input) => Roots::File(PathBuf::from(input.value)),
            None => home_file(ROOT_CERTIFICATE).map_or(Roots::Unverified, Roots::File),
        };
        let mode = match mode {
            Some(input) => Some(self.ssl_mode(&input)),
            None => (roots == Roots::System).then_some(SslMode::VerifyFull),
        };
        if over_network && mode == Some(SslMode::VerifyCa) && roots == Roots::Unverified {
            let text = "sslmode=verify-ca needs root certificates; set PG_SSLROOTCERT (or \
                        sslrootcert) to a file";
            self.errors.push(text.to_owned());
        }
        let client_cert = self.client_certificate();
        let with_default = |default| {
            let mode = mode.unwrap_or(default);
            let lacks_roots = mode == SslMode::VerifyFull && roots == Roots::Unverified;
            let roots = if lacks_roots { Roots::System } else { roots.clone() };
            TlsOptions { mode, roots, client_cert: client_cert.clone() }
        };
        TlsPolicy {
            local: with_default(SslMode::Prefer),
            remote: with_default(SslMode::VerifyFull),
        }
    }

    fn ssl_mode(&mut self, input: &SettingValue) -> SslMode {
        input.value.parse().unwrap_or_else(|_| {
            self.errors.push(format!(
                "{}: sslmode must be disable, allow, prefer, require, verify-ca or verify-full",
                input.setting
            ));
            SslMode::VerifyFull
        })
    }

    fn client_certificate(&mut self) -> Option<(PathBuf, PathBuf)> {
        let certificate = self.take("sslcert").map(PathBuf::from);
        let key = self.take("sslkey").map(PathBuf::from);
        let is_explicit = certificate.is_some();
        let certificate = certificate.or_else(|| home_file(CLIENT_CERTIFICATE));
        let client_cert = certificate.zip(key.or_else(|| home_file(CLIENT_KEY)));
        if is_explicit && client_cert.is_none() {
            let text = "DATABASE_URL sets sslcert without sslkey";
            self.errors.push(text.to_owned());
        }
        client_cert
    }

    /// libpq waits forever for a value below 1. The default is the closest, because it grows.
    fn connect_timeout(&mut self) -> Option<Duration> {
        let Ok(seconds) = self.take("connect_timeout")?.trim().parse::<i32>() else {
            let text = "DATABASE_URL: connect_timeout must be a whole number of seconds";
            self.errors.push(text.to_owned());
            return None;
        };
        (seconds > 0).then(|| Duration::from_secs(seconds.unsigned_abs().into()))
    }

    fn config(&mut self) -> Config {
        let settings = self.settings;
        let mut config = base_config();
        let user = self.resolve("user", "PG_USER", &settings.user);
        let password = self.resolve("password", "PG_PASSWORD", &settings.password);
        let database = self.resolve("dbname", "PG_DATABASE", &settings.database);
        // With a connection string, use libpq's defaults: the OS user, and a database of the same
        // name.
        let default_name = (!self.has_url).then(|| "postgres".to_owned());
        if let Some(user) = user.map(|input| input.value).or(default_name.clone()) {
            config.user(user);
        }
        if let Some(database) = database.map(|input| input.value).or(default_name) {
            config.dbname(database);
        }
        if let Some(input) = password {
            config.password(input.value);
        }
        if let Some(options) = self.take("options") {
            config.options(options);
        }
        if let Some(value) = self.choice(
            "target_session_attrs",
            &[
                ("any", TargetSessionAttrs::Any),
                ("read-write", TargetSessionAttrs::ReadWrite),
                // The broker cannot use a primary that is read-only.
                ("primary", TargetSessionAttrs::ReadWrite),
                ("read-only", TargetSessionAttrs::ReadOnly),
            ],
        ) {
            config.target_session_attrs(value);
        }
        if let Some(value) = self.choice(
            "channel_binding",
            &[
                ("disable", ChannelBinding::Disable),
                ("prefer", ChannelBinding::Prefer),
                ("require", ChannelBinding::Require),
            ],
        ) {
            config.channel_binding(value);
        }
        config
    }

    /// Takes a parameter that must have one of the listed values.
    fn choice<T: Copy>(&mut self, keyword: &str, values: &[(&str, T)]) -> Option<T> {
        let value = self.take(keyword)?;
        let found = values.iter().find(|(text, _)| *text == value);
        if found.is_none() {
            let texts: Vec<&str> = values.iter().map(|(text, _)| *text).collect();
            let texts = texts.join(", ");
            let text = format!("DATABASE_URL: {keyword} must be one of {texts}");
            self.errors.push(text);
        }
        found.map(|(_, value)| *value)
    }

    /// Rejects unknown parameters, because ignoring one could weaken security.
    fn reject_unsupported(&mut self) {
        self.errors.extend(self.parameters.iter().filter_map(unsupported::rejection));
        self.errors.dedup();
    }
}

/// Returns the path of `name` in the home directory if that file exists.
fn home_file(name: &str) -> Option<PathBuf> {
    let path = std::env::home_dir()?.join(name);
    path.is_file().then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from_url(text: &str) -> ConnectSettings {
        ConnectSettings { database_url: Some(text.to_owned()), ..ConnectSettings::default() }
    }

    fn parse(settings: &ConnectSettings) -> ConnectOptions {
        ConnectOptions::parse(settings).unwrap_or_else(|errors| panic!("{errors:?}"))
    }

    fn hosts(options: &ConnectOptions) -> String {
        let text = |endpoint: &Endpoint| format!("{}:{}", endpoint.host, endpoint.port);
        Vec::from_iter(options.endpoints.iter().map(text)).join(", ")
    }

    #[test]
    fn defaults_without_url() {
        let options = parse(&ConnectSettings::default());
        assert_eq!(hosts(&options), "localhost:5432");
        assert_eq!(options.config.get_user(), Some("postgres"));
        assert_eq!(options.config.get_dbname(), Some("postgres"));
        assert_eq!(options.tls_for(&options.endpoints[0]).mode, SslMode::Prefer);
    }

    fn modes(settings: &ConnectSettings) -> Vec<SslMode> {
        let mut parser = OptionsParser::new(settings);
        let (endpoints, tls) = (parser.endpoints(), parser.tls(true));
        assert_eq!(parser.errors, [""; 0]);
        let mode = |it: &Endpoint| if it.is_local() { tls.local.mode } else { tls.remote.mode };
        endpoints.iter().map(mode).collect()
    }

    #[test]
    fn only_remote_hosts_are_verified_by_default() {
        let local = "host=/tmp,LocalHost.,a.localhost,127.0.0.9,::1,::ffff:127.0.0.1";
        assert_eq!(modes(&from_url(local)), [SslMode::Prefer; 6]);
        let remote = "host=db,localhost.example,notlocalhost,127.0.0.1.example,192.0.2.1";
        assert_eq!(modes(&from_url(remote)), [SslMode::VerifyFull; 5]);
        let addresses = from_url("host=db,localhost hostaddr=127.0.0.1,192.0.2.1");
        assert_eq!(modes(&addresses), [SslMode::Prefer, SslMode::VerifyFull]);
    }

    #[test]
    fn url_overrides_the_tls_settings() {
        for (url, mode, roots, expected) in [
            ("host=db", "require", "", SslMode::Require),
            ("host=db sslmode=disable", "verify-full", "system", SslMode::Disable),
            ("host=db sslrootcert=system", "require", "", SslMode::VerifyFull),
        ] {
            let (ssl_mode, ssl_root_cert) = (Some(mode.to_owned()), Some(roots.to_owned()));
            let settings = ConnectSettings { ssl_mode, ssl_root_cert, ..from_url(url) };
            assert_eq!(modes(&settings), [expected], "{url}");
        }
    }

    #[test]
    fn libpq_environment_has_channel_binding_and_options() {
        let url = "postgres://ada@localhost?channel_binding=require&options=-c%20role%3Dx";
        let variables = parse(&from_url(url)).libpq_environment();
        for (name, value) in [("PGCHANNELBINDING", "require"), ("PGOPTIONS", "-c role=x")] {
            assert!(variables.contains(&(name, value.to_owned())), "{name}");
        }
    }

    #[test]
    fn settings_complete_the_url() {
        let settings = ConnectSettings {
            host: Some("elsewhere".to_owned()),
            port: Some("7".to_owned()),
            password: Some("secret".to_owned()),
            database: Some("d".to_owned()),
            ..from_url("postgres://ada@db.example?sslmode=disable")
        };
        let options = parse(&settings);
        assert_eq!(hosts(&options), "db.example:7");
        assert_eq!(options.config.get_user(), Some("ada"));
        assert_eq!(options.config.get_password(), Some(&b"secret"[..]));
        assert_eq!(options.config.get_dbname(), Some("d"));
    }

    #[test]
    fn pairs_hosts_with_ports() {
        let options = parse(&from_url("postgres://a,b:2,[::1]:3/d?sslmode=disable"));
        assert_eq!(hosts(&options), "a:5432, b:2, ::1:3");
        let options = parse(&from_url("host=a,/tmp port=9 hostaddr=127.0.0.1, sslmode=disable"));
        assert_eq!(hosts(&options), "a:9, /tmp:9");
        assert!(!options.endpoints[0].is_socket() && options.endpoints[1].is_socket());
        assert_eq!(options.endpoints[0].address, "127.0.0.1".parse().ok());
    }

    #[test]
    fn reports_all_errors() {
        for (text, part) in [
            ("host=a,b port=1,2,3", "different lengths"),
            ("host=a,b,c,d,e,f,g,h,i", "more than 8 hosts"),
            ("hostaddr=nowhere", "not an IP address"),
            ("port=0", "1 to 65535"),
            ("sslmode=maybe", "verify-full"),
            ("sslmode=require sslrootcert=system", "requires sslmode=verify-full"),
            ("host=h sslrootcert=/nowhere/root.crt", "/nowhere/root.crt"),
            ("host=h sslcert=/nowhere/a.crt sslkey=/nowhere/a.key", "/nowhere/a."),
            ("target_session_attrs=standby", "read-write"),
            ("gssencmode=require", "gssencmode"),
            ("passfile=/etc/pass", "passfile is not supported; set PG_PASSWORD"),
            ("oauth_issuer=https://id.example", "oauth_issuer is not supported"),
            ("host=@socket", "abstract socket"),
            ("colour=red", "libpq does not define"),
        ] {
            let errors = ConnectOptions::parse(&from_url(text)).expect_err(text).join("\n");
            assert!(errors.contains(part), "{text}: {errors}");
        }
        let settings = ConnectSettings { ssl_mode: Some("maybe".to_owned()), ..from_url("port=0") };
        assert_eq!(ConnectOptions::parse(&settings).unwrap_err().len(), 2);
    }

    #[test]
    fn every_libpq_parameter_is_accepted_or_rejected_by_name() {
        let keywords = "host hostaddr port dbname user password passfile require_auth \
            channel_binding connect_timeout client_encoding options application_name \
            fallback_application_name keepalives keepalives_idle keepalives_interval \
            keepalives_count tcp_user_timeout replication gssencmode sslmode requiressl \
            sslnegotiation sslcompression sslcert sslkey sslkeylogfile sslpassword sslcertmode \
            sslrootcert sslcrl sslcrldir sslsni requirepeer ssl_min_protocol_version \
            ssl_max_protocol_version min_protocol_version max_protocol_version krbsrvname gsslib \
            gssdelegation scram_client_key scram_server_key service target_session_attrs \
            load_balance_hosts oauth_issuer oauth_client_id oauth_client_secret oauth_scope";
        for keyword in keywords.split(' ') {
            let settings = from_url(&format!("host=/tmp {keyword}=s3cret"));
            for error in ConnectOptions::parse(&settings).err().unwrap_or_default() {
                assert!(error.contains(keyword) && !error.contains("not define"), "{error}");
                assert!(!error.contains("s3cret"), "{error}");
            }
        }
    }

    #[test]
    fn accepts_ignored_parameters() {
        parse(&from_url(
            "postgres://localhost/d?connect_timeout=10&application_name=x&keepalives=1&gssencmode=disable&sslsni=1",
        ));
    }
}
