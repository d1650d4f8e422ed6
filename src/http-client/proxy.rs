//! Selects a proxy from the environment by curl's rules. ureq's own rules would use the HTTPS proxy
//! for an `http` URL, and so send it a token in plain text.

use ureq::http::Uri;
use ureq::{Proxy, ProxyProtocol};

use queen_dial::proxy_rules::{self, DEFAULT_PORT};

#[derive(Debug, derive_more::Display)]
#[display("the proxy {}:{} ({variable})", proxy.host(), proxy.port())]
pub(super) struct SelectedProxy {
    pub(super) proxy: Proxy,
    variable: &'static str,
}

/// Returns the proxy for `url`, or `None` for a direct connection.
pub(super) fn select(
    url: &Uri,
    environment: impl Fn(&str) -> Option<String>,
) -> Result<Option<SelectedProxy>, String> {
    let (is_https, host) = (url.scheme_str() == Some("https"), url.host().unwrap_or_default());
    let Some((variable, value)) = proxy_rules::select(is_https, host, environment) else {
        return Ok(None);
    };
    let proxy = parse(&value).ok_or_else(|| proxy_rules::unsupported(variable))?;
    Ok(Some(SelectedProxy { proxy, variable }))
}

fn parse(url: &str) -> Option<Proxy> {
    let parsed = Proxy::new(url).ok()?;
    let port = match parsed.protocol() {
        ProxyProtocol::Http => parsed.uri().port_u16().unwrap_or(DEFAULT_PORT),
        ProxyProtocol::Https => parsed.port(),
        _ => return None,
    };
    // Without a tunnel, a rejection by the proxy would look like a response of the broker.
    let mut proxy =
        Proxy::builder(parsed.protocol()).host(parsed.host()).port(port).force_tunnel(true);
    if let Some(username) = parsed.username() {
        proxy = proxy.username(username).password(parsed.password().unwrap_or_default());
    }
    proxy.build().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `variables` has the form `name=value;name=value`.
    fn selected(url: &str, variables: &str) -> Result<Option<String>, String> {
        let environment = |name: &str| {
            let mut pairs = variables.split(';').filter_map(|pair| pair.split_once('='));
            pairs.find(|pair| pair.0 == name).map(|pair| pair.1.to_owned())
        };
        let proxy = select(&url.parse().unwrap(), environment)?;
        Ok(proxy.map(|proxy| proxy.to_string()))
    }

    #[test]
    fn scheme_selects_the_variable() {
        for (url, variables, expected) in [
            ("http://h", "HTTPS_PROXY=a:1;https_proxy=a:1;HTTP_PROXY=a:1", None),
            ("https://h", "http_proxy=a:1", None),
            ("http://h", "ALL_PROXY=a:1;http_proxy=b:2", Some("b:2 (http_proxy)")),
            ("https://h", "HTTPS_PROXY=a:1;https_proxy=b:2", Some("b:2 (https_proxy)")),
            ("https://h", "all_proxy=a:1;HTTPS_PROXY=https://b", Some("b:443 (HTTPS_PROXY)")),
            ("http://h", "http_proxy=[::1]:2", Some("[::1]:2 (http_proxy)")),
            ("http://h", "http_proxy=;ALL_PROXY=http://u:secret@a/", Some("a:1080 (ALL_PROXY)")),
        ] {
            let expected = expected.map(|proxy| format!("the proxy {proxy}"));
            assert_eq!(selected(url, variables), Ok(expected), "{url} {variables}");
        }
    }

    #[test]
    fn credentials_are_decoded_once() {
        let proxy = parse("http://a%40b:p%2540@h").unwrap();
        assert_eq!((proxy.username(), proxy.password()), (Some("a@b"), Some("p%40")));
    }

    #[test]
    fn no_proxy_exempts_domains_and_blocks() {
        for (host, list, is_direct) in [
            ("example.com", "*", true),
            ("example.com:81", "other, .Example.com", true),
            ("a.example.com.", "example.com", true),
            ("notexample.com", "example.com,,.", false),
            ("127.0.0.1", "localhost,0.0.1", false),
            ("127.0.0.1", "localhost,127.0.0.1", true),
            ("10.1.2.3", "10.0.0.0/8", true),
            ("11.1.2.3", "10.0.0.0/8,11.1.2.3/33,::/0", false),
            ("[::1]:81", "::1", true),
            ("[fd00::1]", "fc00::/7", true),
        ] {
            let proxy =
                selected(&format!("http://{host}"), &format!("all_proxy=a;NO_PROXY={list}"));
            assert_eq!(proxy.unwrap().is_none(), is_direct, "{host} {list}");
        }
    }

    #[test]
    fn unusable_proxy_is_an_error_without_its_password() {
        for value in ["socks5://u:secret@a:1", "http://u:secret word@a"] {
            let error = selected("http://h", &format!("all_proxy={value}")).unwrap_err();
            assert!(error.contains("all_proxy") && !error.contains("secret"), "{error}");
        }
    }
}
