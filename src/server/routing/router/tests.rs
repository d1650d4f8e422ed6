//! Tests of the route table, and of the order of the tenant, admission and validation checks.

use super::*;
use crate::routing::intent::Intent;
use crate::routing::route::{DELETE, POST, PUT};
use queen_ephemeral::types::Command;
use queen_http::{FieldSlots, HeadScan, ParsedHead, parse_head};
use queen_types::PauseTarget;

pub(crate) struct Rules<'a> {
    pub(crate) tenancy: bool,
    pub(crate) admit: &'a dyn Fn(TenantId) -> Result<(), RequestError>,
}

pub(crate) const RULES: Rules<'static> = Rules { tenancy: false, admit: &|_| Ok(()) };

fn routed<T>(
    line: &str,
    body: &[u8],
    tenancy: bool,
    check: impl FnOnce(Result<Routed<'_>, ApiError>) -> T,
) -> T {
    let router = Router {
        tenancy,
        authenticator: None,
        origins: OriginPolicy::default(),
        pop_default_timeout_ms: 30_000,
        timer_limits: queen_types::TimerLimits::MAX,
    };
    let bytes = format!("{line} HTTP/1.1\r\nhost: a\r\n\r\n");
    let mut slots = FieldSlots::default();
    match parse_head(bytes.as_bytes(), &mut HeadScan::default(), &mut slots) {
        ParsedHead::Complete { head, .. } => check(router.route(&head, BodyBytes::borrowed(body))),
        other => panic!("{line}: {other:?}"),
    }
}

/// Routes and decodes a request, and passes the result, which borrows from it, to `check`.
pub(crate) fn request<T>(
    line: &str,
    body: &[u8],
    rules: &Rules<'_>,
    check: impl FnOnce(Result<(TenantId, Intent<'_>), ApiError>) -> T,
) -> T {
    routed(line, body, rules.tenancy, |routed| {
        check(routed.and_then(|routed| match routed {
            Routed::Matched(route, request) => {
                Ok((request.tenant, route.decode(&request, rules.admit)?))
            }
            Routed::Options { .. } => panic!("{line} has no handler"),
        }))
    })
}

fn error(line: &str, body: &str, rules: &Rules<'_>) -> Option<ErrorKind> {
    request(line, body.as_bytes(), rules, |intent| intent.err().map(|err| err.kind))
}

fn rejection(line: &str, body: &str, rules: &Rules<'_>) -> RequestError {
    match error(line, body, rules) {
        Some(ErrorKind::Rejected(err)) => *err,
        other => panic!("{line}: {other:?}"),
    }
}

fn bad_request_text(line: &str, body: &str, rules: &Rules<'_>) -> String {
    match rejection(line, body, rules) {
        RequestError::BadRequest { text, .. } => text,
        other => panic!("{line}: {other:?}"),
    }
}

fn full_path(path: &str) -> String {
    let prefix = if path.starts_with('/') { "" } else { "/api/v1/" };
    format!("{prefix}{path}")
}

/// Returns a request line for `route` with every parameter set to `value`.
fn request_line(route: &Route, value: &str) -> String {
    let method = match route.methods {
        POST => "POST",
        PUT => "PUT",
        DELETE => "DELETE",
        _ => "GET",
    };
    let fill = |segment: &'static str| {
        if segment.starts_with('{') { value } else { segment }
    };
    let segments: Vec<&str> = route.pattern.split('/').map(fill).collect();
    format!("{method} {}", segments.join("/"))
}

#[test]
fn no_route_is_shadowed() {
    for expected in ROUTES {
        for value in ["a", "", "a%2Fb", "depth", "partition", "seek", "retry"] {
            let line = request_line(expected, value);
            routed(&line, b"", false, |routed| {
                let Ok(Routed::Matched(route, request)) = routed else {
                    panic!("{line} has no route")
                };
                assert!(std::ptr::eq(route, expected), "{line}: {}", route.pattern);
                for name in route.pattern.split(['{', '}']).skip(1).step_by(2) {
                    assert_eq!(request.param(name).unwrap(), value.replace("%2F", "/"));
                }
            });
        }
    }
}

#[test]
fn unknown_paths() {
    let paths = "/dashboard //health /health/ /metrics/ /resources/queues /api/v1/ ephemeral ephemeral/ \
        ephemeral/Push ephemeral/%70ush ephemeral/push/ ephemeral/queue ephemeral/queue// \
        ephemeral/queue/a/ ephemeral/queue/a/b ephemeral/queues/ ephemeral/queues/depth \
        ephemeral/queues/a/b/depth pushes push/ pop/ pop/queue pop/queue/a/ pop/queue/a/partition \
        pop/queue/a/partitions/b pop/queue/a/partition/b/c pop/queue/a/b/partition/c ack/batches \
        lease/extend lease/a/b/extend transactions resources resources/ resources/queue \
        resources/queues/a/b resources/queues/a/b/depth consumer-groups/g/queues \
        consumer-groups/g/seek consumer-groups/g/queues/q/seek/ consumer-groups/g/subscription/x \
        consumer-groups/g/queues/q/partitions/p consumer-groups/g/queues/q/partitions/p/seek/x \
        dlq/ dlq/7 dlq/7/8/replay messages/17 messages/17/a/b messages/17/a/b/retry traces/ \
        traces/by-name traces/by-name/a/b traces/7/a/b status/queue status/queues/a/b stats \
        partitions";
    for path in paths.split(' ') {
        for method in ["GET", "OPTIONS"] {
            let line = format!("{method} {}", full_path(path));
            assert_eq!(error(&line, "", &RULES), Some(ErrorKind::NoSuchRoute), "{line}");
        }
    }
}

#[test]
fn unsupported_methods() {
    for line in ["BREW /health", "TRACE /health", "CONNECT a:1", "get /health"] {
        assert_eq!(error(line, "", &RULES), Some(ErrorKind::MethodNotImplemented));
    }
}

#[test]
fn allow_lists_accepted_methods() {
    let options = |path: &str| {
        routed(&format!("OPTIONS {path}"), b"", false, |routed| match routed {
            Ok(Routed::Options { allow }) => allow,
            _ => panic!("{path}"),
        })
    };
    assert_eq!(options("*"), "GET, HEAD, POST, PUT, DELETE, OPTIONS");
    for (path, allow) in [
        ("/health", "GET, HEAD, OPTIONS"),
        ("ephemeral/pop", "GET, OPTIONS"),
        ("ephemeral/push", "POST, OPTIONS"),
        ("ephemeral/queue/q", "DELETE, OPTIONS"),
        ("ephemeral/queues", "GET, HEAD, OPTIONS"),
        ("pop", "GET, OPTIONS"),
        ("pop/queue/q", "GET, OPTIONS"),
        ("fetch", "POST, OPTIONS"),
        ("consumer-groups/lagging", "GET, HEAD, DELETE, OPTIONS"),
        ("system/maintenance/pop", "GET, HEAD, POST, OPTIONS"),
    ] {
        let path = full_path(path);
        assert_eq!(options(&path), allow);
        for method in ["GET", "HEAD", "POST", "PUT", "DELETE", "PATCH"] {
            let line = format!("{method} {path}");
            let rejected = error(&line, "", &RULES) == Some(ErrorKind::MethodNotAllowed { allow });
            assert_eq!(rejected, !allow.contains(method), "{line}");
        }
    }
}

#[test]
fn maintenance_routes_invert_enabled() {
    let decode = |line| {
        request(line, br#"{"enabled":false}"#, &RULES, |intent| match intent {
            Ok((_, Intent::SetEnabled(switches))) => switches[0],
            _ => panic!("{line}"),
        })
    };
    assert_eq!(decode("POST /api/v1/system/ephemeral"), (PauseTarget::Ephemeral, false));
    assert_eq!(decode("POST /api/v1/system/maintenance"), (PauseTarget::Push, true));
}

#[test]
fn path_parameters_are_decoded_once_and_validated() {
    let line = |segment: &str| format!("DELETE /api/v1/ephemeral/queue/{segment}");
    for (segment, name) in [("reply%2F42", "reply/42"), ("a%252F+b", "a%2F+b")] {
        request(&line(segment), b"", &RULES, |intent| match intent {
            Ok((TenantId::DEFAULT, Intent::Ephemeral(Command::Delete(queue)))) => {
                assert_eq!(queue.as_str(), name)
            }
            _ => panic!("{segment}"),
        });
    }
    for (segment, expected) in [
        ("", "queue must not be empty"),
        ("%ff", "UTF-8"),
        ("a%00", "control characters"),
        (&"x".repeat(513), "512"),
    ] {
        assert!(bad_request_text(&line(segment), "", &RULES).contains(expected));
    }
}

#[test]
fn depth_and_listing_parameters() {
    let line = "GET /api/v1/ephemeral/queues/a%2Fb/depth?group=g+1";
    request(line, b"", &RULES, |intent| match intent {
        Ok((_, Intent::Ephemeral(Command::Depth { queue, group }))) => {
            assert_eq!((queue.as_str(), group.unwrap().as_str()), ("a/b", "g 1"))
        }
        _ => panic!("{line}"),
    });
    let listing = |query: &str| {
        let line = format!("GET /api/v1/ephemeral/queues{query}");
        request(&line, b"", &RULES, |intent| match intent {
            Ok((_, Intent::Listing(list))) => (list.limit, list.after, list.prefix),
            _ => panic!("{line}"),
        })
    };
    assert_eq!(listing(""), (None, None, String::new()));
    assert_eq!(listing("?limit=&after="), (None, None, String::new()));
    assert_eq!(listing("?limit=0").0, Some(1));
    let full = listing("?limit=10&after=a%2Fb&prefix=a+");
    assert_eq!(full, (Some(10), Some("a/b".to_owned()), "a ".to_owned()));
}

#[test]
fn admission_precedes_validation_except_for_push() {
    for denied in [RequestError::Paused, RequestError::FeatureGated { text: "x" }] {
        let rules = Rules { admit: &|_| Err(denied.clone()), ..RULES };
        for line in [
            "GET /api/v1/ephemeral/pop",
            "POST /api/v1/ephemeral/ack",
            "POST /api/v1/ephemeral/configure",
            "POST /api/v1/ephemeral/reset",
            "DELETE /api/v1/ephemeral/queue/%ff",
            "GET /api/v1/ephemeral/queues",
            "GET /api/v1/ephemeral/queues/%ff/depth",
        ] {
            assert_eq!(rejection(line, "{", &rules), denied, "{line}");
        }
        let push = "POST /api/v1/ephemeral/push";
        for body in ["{", r#"{"queue":"","messages":[{"payload":1}]}"#] {
            assert!(!bad_request_text(push, body, &rules).is_empty());
        }
        let valid = r#"{"queue":"q","messages":[{"payload":1}]}"#;
        assert_eq!(rejection(push, valid, &rules), denied);
        assert_eq!(error(push, r#"{"queue":"q","messages":[]}"#, &rules), None);
    }
}

#[test]
fn only_system_routes_skip_tenant_checks() {
    const TENANT: &str = "00000000-0000-0000-0000-000000000002";
    let rules = Rules {
        tenancy: true,
        admit: &|tenant| {
            assert_eq!(tenant.to_string(), TENANT);
            Err(RequestError::Paused)
        },
    };
    for path in ["/health", "/metrics", "/metrics/prometheus", "system/ephemeral"] {
        assert_eq!(error(&format!("GET {}", full_path(path)), "", &rules), None);
    }
    let line = "GET /api/v1/ephemeral/queues";
    assert!(bad_request_text(line, "", &rules).contains("x-queen-tenant is required"));
    let with_tenant = format!("{line} HTTP/1.1\r\nx-queen-tenant: {TENANT}\r\nx:");
    assert_eq!(rejection(&with_tenant, "", &rules), RequestError::Paused);
}

proptest::proptest! {
    #[test]
    fn handlers_never_panic(body: Vec<u8>) {
        for route in ROUTES {
            request(&request_line(route, "1"), &body, &RULES, |_| ());
        }
    }
}

#[test]
fn only_marked_routes_decode_large_bodies() {
    let body = " ".repeat(UNBUDGETED_BYTES + 1);
    let is_too_large =
        |line| matches!(error(line, &body, &RULES), Some(ErrorKind::Http { status: 413, .. }));
    assert!(is_too_large("POST /api/v1/configure"));
    assert!(!is_too_large("POST /api/v1/push"));
}

#[test]
fn reports_are_recognized_by_their_paths() {
    for route in ROUTES {
        let is_local = matches!(route.handler, Handler::Local(_));
        assert_eq!(is_report(route.pattern.as_bytes()), is_local, "{}", route.pattern);
    }
}

#[test]
fn every_change_outside_the_data_path_is_audited() {
    let data_path = "push ack transaction lease request kv locks timers cycle claim traces";
    for route in ROUTES {
        let is_read = route.method() == "GET" || matches!(route.handler, Handler::Query(_));
        let is_data =
            route.pattern.split('/').any(|it| data_path.split(' ').any(|name| name == it));
        assert_eq!(route.is_audited, !is_read && !is_data, "{}", route.pattern);
    }
}
