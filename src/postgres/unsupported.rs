//! The libpq connection parameters, up to PostgreSQL 18, that do not configure the broker's
//! connections (PostgreSQL manual, "Parameter Key Words").

use super::connection_string::Parameter;

/// Accepted with any value. The broker sets its own keepalives, encoding and application name, and
/// current versions of libpq ignore or no longer have the others.
const IGNORED: [&str; 11] = [
    "application_name",
    "authtype",
    "client_encoding",
    "fallback_application_name",
    "keepalives",
    "keepalives_count",
    "keepalives_idle",
    "keepalives_interval",
    "sslcompression",
    "tcp_user_timeout",
    "tty",
];

const OTHER_LOGIN: &str = "log in with a password, or with sslcert and sslkey";
const NO_REVOCATION: &str = "set sslrootcert to the server's own certificate, to trust no other";

/// Each keyword, the values that match the broker's behavior, and the alternative to other values.
const RESTRICTED: [(&str, &[&str], &str); 28] = [
    ("gssdelegation", &["0"], OTHER_LOGIN),
    ("gssencmode", &["disable", "prefer"], "encrypt with sslmode=verify-full"),
    ("gsslib", &[], OTHER_LOGIN),
    ("krbsrvname", &[], OTHER_LOGIN),
    ("load_balance_hosts", &["disable"], "list the hosts in the order in which to try them"),
    ("max_protocol_version", &["3.0", "3.2", "latest"], "remove it to use protocol 3.0"),
    ("min_protocol_version", &["3.0"], "remove it to use protocol 3.0"),
    ("oauth_client_id", &[], OTHER_LOGIN),
    ("oauth_client_secret", &[], OTHER_LOGIN),
    ("oauth_issuer", &[], OTHER_LOGIN),
    ("oauth_scope", &[], OTHER_LOGIN),
    ("passfile", &[], "set PG_PASSWORD"),
    ("replication", &["0", "false", "no", "off"], "remove it to open an ordinary connection"),
    ("require_auth", &[], "set channel_binding=require, which requires SCRAM"),
    ("requirepeer", &[], "restrict write access to the socket's directory"),
    ("requiressl", &["0"], "set sslmode=require"),
    ("scram_client_key", &[], "set PG_PASSWORD"),
    ("scram_server_key", &[], "set PG_PASSWORD"),
    ("service", &[], "copy the parameters of the service into DATABASE_URL"),
    ("ssl_max_protocol_version", &["TLSv1.3"], "set it in postgresql.conf"),
    ("ssl_min_protocol_version", &["TLSv1", "TLSv1.1", "TLSv1.2"], "set it in postgresql.conf"),
    ("sslcertmode", &["allow"], "set or omit sslcert, and require it in pg_hba.conf"),
    ("sslcrl", &[], NO_REVOCATION),
    ("sslcrldir", &[], NO_REVOCATION),
    ("sslkeylogfile", &[], "use sslmode=disable to inspect the traffic"),
    ("sslnegotiation", &["postgres"], "remove it, because every server accepts the default"),
    ("sslpassword", &[], "decrypt the file of sslkey with `openssl pkey`"),
    ("sslsni", &["1"], "use an IP address as the host, for which no name is sent"),
];

/// Does not quote the keyword, which might be part of a badly quoted password.
const UNKNOWN: &str = "DATABASE_URL has a parameter that libpq does not define; the supported \
    ones are host, hostaddr, port, dbname, user, password, options, sslmode, sslrootcert, sslcert, \
    sslkey, channel_binding, connect_timeout and target_session_attrs";

/// Returns the error for a parameter that the broker has not used, unless it is safe to ignore.
pub(super) fn rejection(Parameter { keyword, value }: &Parameter) -> Option<String> {
    if IGNORED.contains(&keyword.as_str()) {
        return None;
    }
    let Some((_, accepted, alternative)) = RESTRICTED.iter().find(|row| row.0 == keyword) else {
        return Some(UNKNOWN.to_owned());
    };
    let problem = match accepted {
        _ if accepted.contains(&value.as_str()) => return None,
        [] => "is not supported".to_owned(),
        _ => format!("can only be {}", accepted.join(" or ")),
    };
    Some(format!("DATABASE_URL: {keyword} {problem}; {alternative}"))
}
