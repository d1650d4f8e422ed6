//! Parses libpq connection strings in URL and `keyword=value` form (PostgreSQL manual, "Connection
//! Strings"). Errors never quote the input, because any part of it might be a password.

#[derive(PartialEq, Eq)]
pub(crate) struct Parameter {
    pub(crate) keyword: String,
    pub(crate) value: String,
}

type Parameters = Vec<Parameter>;

const INVALID_ESCAPE: &str = "has invalid percent-encoding; write a literal % as %25";
const STRAY_AT: &str =
    "has an extra @; the characters @ : / ? # % in a password must be percent-encoded";
const MISSING_EQUALS: &str = "has a keyword without `=`; put values with spaces in single quotes";

/// Returns the non-empty parameters in order, including duplicates.
///
/// # Errors
/// A message to be prefixed with the name of the setting.
pub(crate) fn parse(text: &str) -> Result<Parameters, &'static str> {
    let text = text.trim();
    let schemes = ["postgresql://", "postgres://"];
    let parameters = match schemes.iter().find_map(|scheme| text.strip_prefix(scheme)) {
        Some(rest) => parse_url(rest)?,
        None if text.split_once("://").is_some_and(|(start, _)| !start.contains('=')) => {
            return Err(
                "must begin with postgres:// or postgresql://, or be pairs of keyword=value",
            );
        }
        None => parse_pairs(text)?,
    };
    if parameters.iter().any(|entry| entry.value.contains('\0')) {
        return Err("has a NUL character");
    }
    // Errors show some values, such as the path of a certificate.
    let mut others = parameters.iter().filter(|entry| entry.keyword != "password");
    if others.any(|entry| entry.value.to_lowercase().contains("password=")) {
        return Err("has `password=` inside another value; check the separator before it");
    }
    Ok(parameters)
}

fn parse_url(rest: &str) -> Result<Parameters, &'static str> {
    let mut parameters = Parameters::new();
    let mut add = |keyword: &str, value: &str| -> Result<(), &'static str> {
        let value = percent_decode(value)?;
        if !value.is_empty() {
            parameters.push(Parameter { keyword: keyword.to_owned(), value });
        }
        Ok(())
    };
    let mut rest = rest;
    let userinfo_end = rest.find(['@', '/']);
    if let Some(end) = userinfo_end.filter(|end| rest[*end..].starts_with('@')) {
        let (user, password) = rest[..end].split_once(':').unwrap_or((&rest[..end], ""));
        add("user", user)?;
        add("password", password)?;
        rest = &rest[end + 1..];
    }
    let hosts_end = rest.find(['/', '?']).unwrap_or(rest.len());
    let (hosts, path) = rest.split_at(hosts_end);
    let (database, query) = path.split_once('?').unwrap_or((path, ""));
    if hosts.contains('@') || database.contains('@') {
        return Err(STRAY_AT);
    }
    let (hosts, ports) = parse_hosts(hosts)?;
    add("host", &hosts)?;
    add("port", &ports)?;
    add("dbname", database.strip_prefix('/').unwrap_or(database))?;
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (keyword, value) = pair.split_once('=').ok_or("has a query parameter without `=`")?;
        match (percent_decode(keyword)?.as_str(), value) {
            // JDBC's equivalent of `sslmode=require`.
            ("ssl", "true") => add("sslmode", "require")?,
            (keyword, value) => add(keyword, value)?,
        }
    }
    Ok(parameters)
}

/// Splits `host:port,...` into comma-separated host and port lists. Omitted ports are empty.
fn parse_hosts(text: &str) -> Result<(String, String), &'static str> {
    let mut hosts = Vec::new();
    let mut ports = Vec::new();
    for entry in text.split(',') {
        let (host, port) = match entry.strip_prefix('[') {
            Some(rest) => {
                let (address, rest) = rest.split_once(']').ok_or("has an unclosed `[`")?;
                let port = rest.strip_prefix(':').unwrap_or(rest);
                if port.len() == rest.len() && !rest.is_empty() {
                    return Err("has unexpected text after an IPv6 address");
                }
                (address, port)
            }
            None => entry.split_once(':').unwrap_or((entry, "")),
        };
        hosts.push(host);
        ports.push(port);
    }
    let ports =
        if ports.iter().all(|port| port.is_empty()) { String::new() } else { ports.join(",") };
    Ok((hosts.join(","), ports))
}

fn percent_decode(text: &str) -> Result<String, &'static str> {
    // `percent_decode_str` would pass a malformed escape through.
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    match percent_encoding::percent_decode_str(text).decode_utf8() {
        Ok(decoded) if text.split('%').skip(1).all(is_escape) => Ok(decoded.into_owned()),
        _ => Err(INVALID_ESCAPE),
    }
}

fn parse_pairs(text: &str) -> Result<Parameters, &'static str> {
    let mut parameters = Parameters::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let (keyword, tail) = rest.split_once('=').ok_or(MISSING_EQUALS)?;
        let keyword = keyword.trim_end();
        if keyword.contains(char::is_whitespace) {
            return Err(MISSING_EQUALS);
        }
        let (value, tail) = parse_value(tail.trim_start())?;
        parameters.push(Parameter { keyword: keyword.to_owned(), value });
        rest = tail.trim_start();
    }
    parameters.retain(|entry| !entry.value.is_empty());
    Ok(parameters)
}

/// Parses a quoted or whitespace-terminated value. Also returns the remaining input.
fn parse_value(text: &str) -> Result<(String, &str), &'static str> {
    let (quoted, text) = match text.strip_prefix('\'') {
        Some(rest) => (true, rest),
        None => (false, text),
    };
    let mut value = String::new();
    let mut chars = text.char_indices();
    while let Some((index, c)) = chars.next() {
        match c {
            '\\' => value.extend(chars.next().map(|(_, escaped)| escaped)),
            '\'' if quoted => return Ok((value, &text[index + 1..])),
            _ if !quoted && c.is_whitespace() => return Ok((value, &text[index..])),
            _ => value.push(c),
        }
    }
    if quoted {
        return Err("has an unclosed quote");
    }
    Ok((value, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalized(text: &str) -> String {
        let parameters = parse(text).unwrap_or_else(|err| panic!("{text}: {err}"));
        let pair = |Parameter { keyword, value }| format!("{keyword}={value}");
        Vec::from_iter(parameters.into_iter().map(pair)).join("|")
    }

    #[test]
    fn parses_urls() {
        for (url, expected) in [
            ("postgres://", ""),
            ("postgresql://localhost", "host=localhost"),
            ("postgres://localhost:5433", "host=localhost|port=5433"),
            ("postgres://h/db", "host=h|dbname=db"),
            ("postgres://u@h", "user=u|host=h"),
            (
                "postgres://u:s%40%2Fp%3A@h:1/d%20b",
                "user=u|password=s@/p:|host=h|port=1|dbname=d b",
            ),
            ("postgres://u:a?b#c@h/d", "user=u|password=a?b#c|host=h|dbname=d"),
            ("postgres://a,b:2/d", "host=a,b|port=,2|dbname=d"),
            ("postgres://[2001:db8::1]:7/d", "host=2001:db8::1|port=7|dbname=d"),
            ("postgres://%2Fvar%2Frun/d", "host=/var/run|dbname=d"),
            ("postgres:///d?host=/tmp&port=9", "dbname=d|host=/tmp|port=9"),
            ("postgres://h?sslmode=verify-full", "host=h|sslmode=verify-full"),
            ("postgres://h/?ssl=true", "host=h|sslmode=require"),
        ] {
            assert_eq!(normalized(url), expected, "{url}");
        }
    }

    #[test]
    fn parses_keyword_pairs() {
        for (text, expected) in [
            ("", ""),
            ("host=h port = 5 user= 'a b'", "host=h|port=5|user=a b"),
            (r"password='it\'s \\ me' dbname=x\ y", r"password=it's \ me|dbname=x y"),
            ("password='' host=h", "host=h"),
        ] {
            assert_eq!(normalized(text), expected, "{text}");
        }
    }

    #[test]
    fn errors_never_quote_input() {
        for text in [
            "postgres://u:secret@x@h/d",
            "postgres://u:12/secret@h/d",
            "postgres://u:sec%ret@h/d",
            "postgres://u:%ffsecret@h/d",
            "postgres://[secret/d",
            "postgres://[::1]secret/d",
            "postgres://h/d?secret",
            "mysql://u:secret@h",
            "password=my secret host=h",
            "password='secret",
            "secret",
        ] {
            let err = parse(text).err().unwrap_or_else(|| panic!("{text}"));
            assert!(!err.contains("secret"), "{err}");
        }
    }
}
