//! Keeps web pages from using a visitor's browser to reach the broker, by cross-site requests or by
//! DNS rebinding. It relies on headers that pages cannot forge.

use queen_http::Head;

/// Top-level domains that public DNS does not delegate. `svc` is that of Kubernetes services.
const PRIVATE_DOMAINS: [&[u8]; 4] = [b"localhost", b"local", b"internal", b"svc"];

/// The web origins and `Host` names that may use the broker.
#[derive(Clone, Debug, Default)]
pub struct OriginPolicy {
    /// Origins besides the broker's own, such as `https://app.example`, or `*`.
    pub origins: Vec<String>,
    /// Host names besides the local ones, domains with a leading dot, or `*`. `None` disables the
    /// check.
    pub hosts: Option<Vec<String>>,
}

/// What a foreign web page could achieve by making a browser request a route, for example with a
/// link or an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkRisk {
    /// Nothing: the route is public, like the dashboard.
    Harmless,
    /// The route is not public, but does not consume messages on GET.
    Ordinary,
    /// The route consumes messages on GET.
    Consumes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OriginError {
    #[error("cross-site requests are not allowed; add the page's origin to QUEEN_CORS_ORIGINS")]
    CrossSite,
    #[error("the name in the Host header is not allowed; add it to QUEEN_ALLOWED_HOSTS")]
    UnknownHost,
}

impl OriginPolicy {
    /// # Errors
    /// The request names an unknown host, or comes from a page whose origin is not allowed.
    #[inline]
    pub fn check(&self, head: &Head<'_>, risk: LinkRisk) -> Result<(), OriginError> {
        if let Some(hosts) = &self.hosts
            && let Some(host) = head.host
            && !is_allowed_host(host, hosts)
        {
            return Err(OriginError::UnknownHost);
        }
        if head.has_browser_headers && !self.is_allowed_page(head, risk) {
            return Err(OriginError::CrossSite);
        }
        Ok(())
    }

    fn is_allowed_page(&self, head: &Head<'_>, risk: LinkRisk) -> bool {
        let origin = head.field("origin");
        if origin.map_or(risk == LinkRisk::Harmless, |origin| is_listed(origin, &self.origins)) {
            return true;
        }
        // Unlike a comparison with `Host`, this also works behind a proxy that rewrites it.
        if let Some(site) = head.field("sec-fetch-site") {
            return matches!(site, b"same-origin" | b"none");
        }
        if let Some(url) = origin.or_else(|| head.field("referer")) {
            let authority = url.split(|&byte| byte == b'/').nth(2);
            return authority
                .zip(head.host)
                .is_some_and(|(authority, host)| authority.eq_ignore_ascii_case(host));
        }
        // Over plain HTTP, an image request without a referrer has none of those headers. A page
        // cannot change its user agent or add a token to it, so either one rules out such a
        // request.
        risk != LinkRisk::Consumes
            || head.field("authorization").is_some_and(|value| value.starts_with(b"Bearer "))
            || !head.field("user-agent").is_some_and(|agent| agent.starts_with(b"Mozilla/"))
    }
}

/// Whether a `Host` value is in `hosts` or cannot be used for DNS rebinding. Rebinding needs a name
/// that the attacker can register, which rules out IP addresses, names without a dot and
/// [`PRIVATE_DOMAINS`].
fn is_allowed_host(authority: &[u8], hosts: &[String]) -> bool {
    let name = authority.split(|&byte| byte == b':').next().unwrap_or_default();
    let name = name.strip_suffix(b".").unwrap_or(name);
    let Some(dot) = name.iter().rposition(|&byte| byte == b'.') else {
        return true;
    };
    // Browsers parse any name that ends in a number as an IPv4 address.
    let last_label = &name[dot + 1..];
    (!last_label.is_empty() && last_label.iter().all(u8::is_ascii_digit))
        || PRIVATE_DOMAINS.iter().any(|domain| last_label.eq_ignore_ascii_case(domain))
        || is_listed(name, hosts)
        || hosts.iter().filter_map(|entry| entry.strip_prefix('.')).any(|it| is_within(name, it))
}

fn is_within(name: &[u8], domain: &str) -> bool {
    name.len().checked_sub(domain.len()).is_some_and(|start| {
        let (labels, rest) = name.split_at(start);
        rest.eq_ignore_ascii_case(domain.as_bytes()) && matches!(labels, [] | [.., b'.'])
    })
}

fn is_listed(value: &[u8], list: &[String]) -> bool {
    list.iter().any(|entry| entry == "*" || entry.as_bytes().eq_ignore_ascii_case(value))
}
