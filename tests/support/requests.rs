//! At least one request for every row of the route table.

use queen_auth::Access;

#[derive(Clone, Debug)]
pub struct Sample {
    /// The access that the request needs, or `None` if it is public.
    pub access: Option<Access>,
    pub method: &'static str,
    pub target: String,
    pub body: &'static str,
}

/// The requests in `requests.txt`.
pub fn listed() -> impl Iterator<Item = Sample> {
    let lines = include_str!("requests.txt").lines().filter(|line| !line.starts_with('#'));
    lines.map(|line| {
        let mut parts = line.splitn(4, ' ');
        let [role, method, target, body] = [(); 4].map(|()| parts.next().unwrap_or_default());
        Sample { access: Some(Access::from_role(role)), method, target: target.to_owned(), body }
    })
}

/// One request per route, without a query or body. A route that needs either should also be listed.
pub fn generated() -> impl Iterator<Item = Sample> {
    queen_server::testing::routes().map(|(method, pattern, access)| {
        let segments = pattern.split('/').map(|segment| match segment {
            "{partitionId}" => "$PARTITION",
            "{leaseId}" => "$LEASE",
            "{id}" => "$DEAD_LETTER",
            "{partition}" => "Default",
            _ if segment.starts_with('{') => "victim",
            _ => segment,
        });
        Sample { access, method, target: Vec::from_iter(segments).join("/"), body: "" }
    })
}
