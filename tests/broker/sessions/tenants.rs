//! The tenant of a request or session, for each combination of a token, a header and a frame.

use super::access::{assert_rejected, renew, token, with_auth};
use super::*;
use crate::support::Client;
use crate::support::session::SESSION_PATH;

const A: &str = "00000000-0000-0000-0000-00000000000a";
const B: &str = "00000000-0000-0000-0000-00000000000b";
/// The same UUID as [`A`].
const A_UPPERCASE: &str = "00000000-0000-0000-0000-00000000000A";

const MEMBERS: &str = "/api/v1/ephemeral/queues/tenant/members";

const HEADERS: [&[&str]; 5] = [&[], &[A], &[B], &[A, A], &["acme"]];
const FRAMES: [Option<&str>; 4] = [None, Some(A_UPPERCASE), Some(B), Some("acme")];

/// The tenant or the status, in a row for each of [`HEADERS`] and a column for each of [`FRAMES`].
/// An HTTP request has the result of the first column.
type Table = [[&'static str; 4]; 5];

const INVALID: [&str; 4] = ["400"; 4];
const CLAIM_IS_A: Table = [
    ["A", "A", "403", "400"],
    ["A", "A", "403", "400"],
    ["403", "403", "403", "400"],
    INVALID,
    INVALID,
];
const ANY_TENANT: Table = [
    ["400", "A", "B", "400"],
    ["A", "A", "403", "400"],
    ["B", "403", "B", "400"],
    INVALID,
    INVALID,
];
const ONLY_THE_HEADER: Table = [INVALID, ANY_TENANT[1], ANY_TENANT[2], INVALID, INVALID];

const fn always(result: &'static str) -> Table {
    [[result; 4]; 5]
}

fn with_tenancy(builder: BrokerBuilder) -> BrokerBuilder {
    builder.set("QUEEN_TENANCY_HEADER", "on")
}

fn trusting() -> BrokerBuilder {
    with_tenancy(with_auth()).set("JWT_TRUST_TENANT_HEADER", "on")
}

fn client(broker: &Broker, tenants: &[&str], token: Option<&str>) -> Client {
    let with_tenant = |client: Client, tenant: &&str| client.with_header("x-queen-tenant", tenant);
    let client = tenants.iter().fold(broker.plain_client(), with_tenant);
    match token {
        Some(token) => client.with_header("authorization", &format!("Bearer {token}")),
        None => client,
    }
}

/// Gives the tenant a member with this label, by which others can tell where they are.
fn mark(broker: &Broker, tenant: &str, label: &str) -> Session {
    let admin = token(json!({"role": "admin", "tenant": "*", "org": {"id": "*"}}));
    let mut session = Session::connect(client(broker, &[tenant], Some(&admin)), json!({}));
    session.subscribe("tenant", json!({"label": label}));
    session.kept_open()
}

fn label_in(page: &Value) -> String {
    page["members"][0]["label"].as_str().expect("a label").to_owned()
}

fn result_over_http(mut client: Client) -> String {
    let response = client.get(MEMBERS);
    if response.status == 200 { label_in(&response.json()) } else { response.status.to_string() }
}

fn result_over_session(client: Client, fields: Value) -> String {
    let mut session = match Session::try_open(client).unwrap() {
        Ok(session) => session,
        Err(response) => return response.status.to_string(),
    };
    let result = session.execute(with(connect_frame(), fields));
    if result["status"] != 200 {
        return result["status"].to_string();
    }
    label_in(&session.expect(200, json!({"op": "members", "queue": "tenant"})))
}

/// `token` is tried in the handshake and in the frame.
fn assert_table(broker: &Broker, token: Option<&str>, table: Table, case: &str) {
    for (header, row) in HEADERS.into_iter().zip(table) {
        let case = format!("{case}, header {header:?}");
        assert_eq!(result_over_http(client(broker, header, token)), row[0], "{case}");
        for (tenant, expected) in FRAMES.into_iter().zip(row) {
            for (in_handshake, in_frame) in [(token, None), (None, token), (token, token)] {
                let fields = json!({"token": in_frame, "tenant": tenant});
                let result = result_over_session(client(broker, header, in_handshake), fields);
                assert_eq!(result, expected, "{case}, frame {tenant:?}, token {in_frame:?}");
            }
        }
    }
}

#[test]
fn frame_cannot_override_the_header_or_the_claim() {
    let tokens = [
        ("no token", None),
        ("claim", Some(json!({"tenant": A}))),
        ("admin with a claim", Some(json!({"tenant": A, "role": "admin"}))),
        ("all tenants", Some(json!({"tenant": "*"}))),
        ("no claim", Some(json!({}))),
        ("admin without a claim", Some(json!({"role": "admin"}))),
    ]
    .map(|(name, claims)| (name, claims.map(token)));
    let skipping = trusting().set("JWT_SKIP_PATHS", format!("{SESSION_PATH},{MEMBERS}"));
    let [unauthorized, forbidden, default] = ["401", "403", "default"].map(always);
    let modes = [
        ("no authentication", with_tenancy(BrokerBuilder::any()), [ANY_TENANT; 6]),
        ("skipped paths", skipping, [ANY_TENANT; 6]),
        (
            "claim required",
            with_tenancy(with_auth()),
            [unauthorized, CLAIM_IS_A, CLAIM_IS_A, ANY_TENANT, forbidden, forbidden],
        ),
        (
            "header trusted",
            trusting(),
            [unauthorized, CLAIM_IS_A, CLAIM_IS_A, ANY_TENANT, ONLY_THE_HEADER, ONLY_THE_HEADER],
        ),
        (
            "no tenancy",
            with_auth(),
            [unauthorized, forbidden, forbidden, default, default, default],
        ),
        ("neither", BrokerBuilder::any(), [default; 6]),
    ];
    for (mode, builder, tables) in modes {
        let broker = builder.start();
        let labels: &[_] =
            if tables[3] == default { &[(A, "default")] } else { &[(A, "A"), (B, "B")] };
        let _marks = Vec::from_iter(labels.iter().map(|(id, label)| mark(&broker, id, label)));
        for ((name, token), table) in tokens.iter().zip(tables) {
            assert_table(&broker, token.as_deref(), table, &format!("{mode}, {name}"));
        }
    }
}

#[test]
fn error_tells_a_browser_that_the_proxy_must_set_the_tenant() {
    let broker = trusting().start();
    let fields = json!({"token": token(json!({})), "tenant": A});
    let result = Session::open(broker.plain_client()).expect(400, with(connect_frame(), fields));
    assert!(result["error"].as_str().unwrap().contains("the proxy must set it"), "{result}");
}

/// A proxy may have derived the header from the token of the handshake.
#[test]
fn token_without_a_claim_cannot_replace_that_of_the_handshake() {
    let broker = trusting().start();
    let first = token(json!({"role": "write-only"}));
    let unbound = token(json!({}));
    let handshake = || client(&broker, &[A], Some(&first));
    let mut session = Session::connect(handshake(), json!({}));
    for refused in [&unbound, &token(json!({"role": "admin"})), &token(json!({"tenant": B}))] {
        assert_rejected(handshake(), json!({"token": refused}), 403);
        session.expect_error(403, "forbidden", renew(refused));
        session.expect_error(403, "forbidden", serve_frame("q"));
    }
    for accepted in [&token(json!({"tenant": A})), &token(json!({"tenant": "*"})), &first] {
        Session::connect(handshake(), json!({"token": accepted}));
        session.expect(200, renew(accepted));
        session.expect_error(403, "forbidden", renew(&unbound));
    }

    let mut session = Session::connect(client(&broker, &[A], None), json!({"token": first}));
    session.expect(200, renew(&unbound));

    let with_claim = json!({"token": token(json!({"tenant": A}))});
    let mut without_header = Session::connect(broker.plain_client(), with_claim);
    without_header.expect(400, renew(&unbound));

    let without_tenancy = with_auth().start();
    let handshake = client(&without_tenancy, &[], Some(&first));
    Session::connect(handshake, json!({"token": unbound})).expect(200, renew(&first));
}

#[test]
fn nested_claim_binds_an_admin_to_its_tenant() {
    let broker = with_tenancy(with_auth()).set("JWT_TENANT_CLAIM", "org.id").start();
    let _marks = [(A, "A"), (B, "B")].map(|(id, label)| mark(&broker, id, label));
    for claims in [json!({"org": {"id": A}}), json!({"org.id": A})] {
        let admin = token(with(claims, json!({"role": "admin"})));
        assert_table(&broker, Some(&admin), CLAIM_IS_A, "nested claim");
        let mut client = client(&broker, &[], Some(&admin));
        client.get("/api/v1/system/ephemeral").assert_error(403, "forbidden");
    }
}

#[test]
fn routes_about_all_tenants_need_the_claim_for_all() {
    let paths = ["system/metrics", "system/ephemeral", "analytics/system-metrics"];
    let modes = [(with_tenancy(with_auth()), 403), (trusting(), 403), (with_auth(), 200)];
    for (builder, without_claim) in modes {
        let broker = builder.start();
        for (claims, expected) in [
            (json!({"role": "admin", "tenant": "*"}), [200; 3]),
            (json!({"role": "read-only", "tenant": "*"}), [403, 403, 200]),
            (json!({"role": "admin", "tenant": A}), [403; 3]),
            (json!({"role": "admin"}), [without_claim; 3]),
            (json!({"role": "read-only"}), [403, 403, without_claim]),
        ] {
            let mut client = client(&broker, &[A], Some(&token(claims.clone())));
            let statuses = paths.map(|path| client.get(&format!("/api/v1/{path}")).status);
            assert_eq!(statuses, expected, "{claims}");
        }
    }
}

#[test]
fn end_user_cannot_have_all_tenants() {
    let broker = with_tenancy(with_auth()).start();
    let scope = json!({"ephemeral": {"consume": ["*"]}});
    let user = token(json!({"role": "end-user", "sub": "a", "tenant": "*", "queen_scope": scope}));
    assert_rejected(broker.plain_client(), json!({"token": user, "tenant": A}), 401);
}
